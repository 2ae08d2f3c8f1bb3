recovery: {kitSecret: recovery-kit}
