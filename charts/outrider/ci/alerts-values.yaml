coordinator:
  config:
    alerts:
      quiet: ["22:00-06:00", "sat,sun"]
      mail:
        server: smtp.example.com:587
        from: outrider@example.com
        to: [admins@example.com]
        user: outrider
        password_file: /etc/outrider/secrets/mail-password
      webhooks:
        - {url: "${CHAT_WEBHOOK}", form: teams}
    console:
      openid:
        issuer: https://login.example.com
        client_id: outrider
        client_secret_file: /etc/outrider/secrets/openid-secret
        roles: {admin: [backup-admins], restore-operator: ["Help Desk"]}
      directory:
        servers: ["ldaps://dc1.corp.example.com"]
        user: outrider@corp.example.com
        password_file: /etc/outrider/secrets/directory-password
        roles: {admin: [Backup Admins], restore-operator: [Web Team]}
        scopes: {Web Team: [web]}
  extraEnv:
    - name: CHAT_WEBHOOK
      valueFrom: {secretKeyRef: {name: outrider-settings, key: chat-webhook}}
  extraVolumes:
    - name: secrets
      secret: {secretName: outrider-settings, defaultMode: 0440}
  extraVolumeMounts:
    - {name: secrets, mountPath: /etc/outrider/secrets, readOnly: true}
console:
  tlsSecret: outrider-console-tls
  ingress:
    enabled: true
    className: nginx
    host: backup.example.com
    annotations: {nginx.ingress.kubernetes.io/backend-protocol: HTTPS}
storage:
  persistence: {size: 50Gi}
  serviceAccount:
    create: true
    annotations: {azure.workload.identity/client-id: 00000000-0000-0000-0000-000000000000}
  podLabels: {azure.workload.identity/use: "true"}
