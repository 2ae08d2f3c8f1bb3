//! The agent's local socket: a Unix socket, or a named pipe on Windows.

pub use platform::DEFAULT_SOCKET;
pub(super) use platform::{Connection, Listener, connect, is_trusted};

#[cfg(unix)]
mod platform {
    use std::fs::{self, Permissions};
    use std::io;
    use std::os::unix::fs::{FileTypeExt, PermissionsExt};
    use std::path::{Path, PathBuf};

    use tokio::net::{UnixListener, UnixStream};

    /// The socket of an installed agent.
    pub const DEFAULT_SOCKET: &str = "/run/outrider-node.sock";

    pub(crate) type Connection = UnixStream;

    pub(crate) struct Listener {
        socket: UnixListener,
        path: PathBuf,
    }

    impl Listener {
        /// Replaces the socket of a process that has died, and nothing else.
        pub(crate) fn bind(path: &Path) -> io::Result<Self> {
            let is_socket = path.symlink_metadata().is_ok_and(|it| it.file_type().is_socket());
            let is_dead = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
            if is_socket && std::os::unix::net::UnixStream::connect(path).is_err_and(is_dead) {
                fs::remove_file(path)?;
            }
            let listener = Self { socket: UnixListener::bind(path)?, path: path.to_owned() };
            // `is_trusted` decides.
            fs::set_permissions(path, Permissions::from_mode(0o666))?;
            Ok(listener)
        }

        pub(crate) async fn accept(&mut self) -> io::Result<Connection> {
            Ok(self.socket.accept().await?.0)
        }
    }

    impl Drop for Listener {
        fn drop(&mut self) {
            // The next agent removes one that stays.
            let _ = fs::remove_file(&self.path);
        }
    }

    pub(crate) async fn connect(path: &Path) -> io::Result<UnixStream> {
        UnixStream::connect(path).await
    }

    /// Whether the peer is root, the agent's own user, or one of `users`.
    pub(crate) fn is_trusted(connection: &Connection, users: &[&String]) -> bool {
        let others = users.iter().filter_map(uzers::get_user_by_name).map(|user| user.uid());
        let mut trusted = [0, uzers::get_effective_uid()].into_iter().chain(others);
        connection.peer_cred().is_ok_and(|peer| trusted.any(|uid| uid == peer.uid()))
    }
}

#[cfg(windows)]
mod platform {
    use std::io;
    use std::path::{Path, PathBuf};
    use std::time::Duration;

    use tokio::net::windows::named_pipe::{
        ClientOptions, NamedPipeClient, NamedPipeServer, ServerOptions,
    };

    /// The pipe of an installed agent. Only administrators can create one with this prefix.
    pub const DEFAULT_SOCKET: &str = r"\\.\pipe\ProtectedPrefix\Administrators\outrider-node";
    const ERROR_PIPE_BUSY: i32 = 231;
    const BUSY_PAUSE: Duration = Duration::from_millis(50);

    pub(crate) type Connection = NamedPipeServer;

    pub(crate) struct Listener {
        next: NamedPipeServer,
        path: PathBuf,
    }

    impl Listener {
        pub(crate) fn bind(path: &Path) -> io::Result<Self> {
            Ok(Self {
                next: ServerOptions::new().first_pipe_instance(true).create(path)?,
                path: path.to_owned(),
            })
        }

        pub(crate) async fn accept(&mut self) -> io::Result<Connection> {
            let connected = self.next.connect().await;
            let connection =
                std::mem::replace(&mut self.next, ServerOptions::new().create(&self.path)?);
            connected.map(|()| connection)
        }
    }

    pub(crate) async fn connect(path: &Path) -> io::Result<NamedPipeClient> {
        loop {
            match ClientOptions::new().open(path) {
                Err(error) if error.raw_os_error() == Some(ERROR_PIPE_BUSY) => {
                    tokio::time::sleep(BUSY_PAUSE).await
                }
                opened => return opened,
            }
        }
    }

    /// By default, only administrators and the pipe's owner can write to it, and so send a request.
    pub(crate) fn is_trusted(_connection: &Connection, _users: &[&String]) -> bool {
        true
    }
}
