//! Sends notifications by SMTP.

mod connection;
mod oauth;

use lettre::Address;
use lettre::message::header::ContentType;
use lettre::message::{Attachment, Mailbox, MultiPart, SinglePart};
use lettre::transport::smtp::Error as SmtpError;
use lettre::transport::smtp::authentication::{Credentials, Mechanism};
use lettre::transport::smtp::client::AsyncSmtpConnection;
use lettre::transport::smtp::commands::Auth;
use outrider_proto::ids::SessionId;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::news::Message;
use super::receiver::DeliveryError;
use crate::config::{MailConfig, ProxyConfig};
use crate::outgoing::ContentSource;

/// Microsoft 365 allows a mailbox three connections at a time.
const MAX_CONNECTIONS: usize = 3;

/// The mail server, shared by all recipients.
pub(super) struct Mailer {
    config: MailConfig,
    tokens: oauth::TokenCache,
    connections: Semaphore,
}

fn mailbox(text: &str) -> Result<Mailbox, String> {
    text.parse().map_err(|e| format!("{text:?} is not a mail address: {e}"))
}

/// What is wrong with the server or an address, as a clause.
pub(super) fn address_fault(config: &MailConfig) -> Option<String> {
    let is_host =
        |host: &str| host.parse::<std::net::IpAddr>().is_ok() || url::Host::parse(host).is_ok();
    if !connection::server(config).is_ok_and(|(host, _)| is_host(host)) {
        return Some(format!("{:?} is not a server like smtp.example.com:587", config.server));
    }
    config.to.iter().chain([&config.from]).find_map(|address| mailbox(address).err())
}

impl Mailer {
    pub(super) fn new(config: MailConfig) -> Self {
        let connections = Semaphore::new(MAX_CONNECTIONS);
        Self { config, tokens: oauth::TokenCache::default(), connections }
    }

    /// Waits until another connection may be opened.
    pub(super) async fn turn(&self) -> Option<SemaphorePermit<'_>> {
        self.connections.acquire().await.ok()
    }

    /// Sends the message to one recipient.
    pub(super) async fn send(
        &self,
        to: &str,
        message: &Message,
        proxy: &ProxyConfig,
    ) -> Result<(), DeliveryError> {
        let mail = self.compose(mailbox(to)?.email, message)?;
        let token = match &self.config.oauth {
            Some(oauth) => Some(self.tokens.get(oauth, self.config.ca_file.as_ref(), proxy).await?),
            None => None,
        };
        let server = &self.config.server;
        let failed = |why| format!("{server} did not take it: {why}");
        let mut connection = connection::open(&self.config, proxy).await.map_err(failed)?;
        if let Err(why) = self.log_in(&mut connection, token, mail.envelope().from()).await {
            self.tokens.forget().await;
            return Err(format!("the login at {server} failed: {why}").into());
        }
        let sent = connection.send(mail.envelope(), &mail.formatted()).await;
        sent.map_err(|error| failed(error.to_string()))?;
        // The mail is accepted, so a server that is slow to say goodbye must not fail it.
        let _ = tokio::time::timeout(connection::QUIT_TIMEOUT, connection.quit()).await;
        Ok(())
    }

    /// The header names all recipients, so that each knows who else is notified. The envelope names one.
    fn compose(&self, to: Address, message: &Message) -> Result<lettre::Message, String> {
        let from = mailbox(&self.config.from)?;
        let envelope = lettre::address::Envelope::new(Some(from.email.clone()), vec![to]);
        // Gmail refuses mail without an id, and relays add none.
        let domain = Some(from.email.domain()).filter(|domain| domain.is_ascii());
        let id = format!("<{}@{}>", SessionId::random(), domain.unwrap_or("outrider.invalid"));
        let mut mail = lettre::Message::builder()
            .envelope(envelope.map_err(|e| e.to_string())?)
            .message_id(Some(id))
            .from(from)
            .subject(&message.subject);
        for to in self.config.to.iter().filter_map(|to| mailbox(to).ok()) {
            mail = mail.to(to);
        }
        if message.screenshots.is_empty() {
            let mail = mail.header(ContentType::TEXT_PLAIN).body(message.text.clone());
            return mail.map_err(|e| e.to_string());
        }
        let mut parts = MultiPart::mixed().singlepart(SinglePart::plain(message.text.clone()));
        for (vm, screenshot) in &message.screenshots {
            let stem = vm.replace(|c: char| !c.is_alphanumeric() && c != '-', "_");
            let kind = ContentType::parse(screenshot.media_type).map_err(|e| e.to_string())?;
            let file = Attachment::new(format!("{stem}.{}", screenshot.extension));
            parts = parts.singlepart(file.body(screenshot.image.clone(), kind));
        }
        mail.multipart(parts).map_err(|e| e.to_string())
    }

    async fn log_in(
        &self,
        connection: &mut AsyncSmtpConnection,
        token: Option<String>,
        sender: Option<&Address>,
    ) -> Result<(), String> {
        const BY_PASSWORD: [Mechanism; 2] = [Mechanism::Plain, Mechanism::Login];
        let user = self.config.user.clone();
        let offered = connection.server_info();
        let has_oauth = offered.supports_auth_mechanism(Mechanism::Xoauth2);
        let result = match (token, user) {
            (Some(_), _) if !has_oauth => return Err("the server does not offer XOAUTH2".into()),
            (Some(token), user) => {
                let user = user.or(sender.map(Address::to_string)).unwrap_or_default();
                xoauth2(connection, Credentials::new(user, token)).await
            }
            (None, None) => return Ok(()),
            (None, Some(_)) if has_oauth && offered.get_auth_mechanism(&BY_PASSWORD).is_none() => {
                return Err(
                    "the server takes no passwords: set `oauth` in [alerts.mail], or choose OAuth"
                        .into(),
                );
            }
            (None, Some(user)) => {
                let password =
                    self.config.password_file.as_ref().map(ContentSource::secret).transpose()?;
                let credentials = Credentials::new(user, password.unwrap_or_default());
                connection.auth(&BY_PASSWORD, &credentials).await.map(drop)
            }
        };
        result.map_err(|error| error.to_string())
    }
}

async fn xoauth2(
    connection: &mut AsyncSmtpConnection,
    credentials: Credentials,
) -> Result<(), SmtpError> {
    let response = connection.command(Auth::new(Mechanism::Xoauth2, credentials, None)?).await?;
    // Gmail refuses a token with a challenge, and gives its reason after an empty line.
    if response.has_code(334) {
        connection.command("\r\n").await?;
    }
    Ok(())
}
