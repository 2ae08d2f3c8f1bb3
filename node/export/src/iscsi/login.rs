//! Answers the requests of a login (pure). Asking for the target's name needs no secret.

use base64::Engine;

use super::CHAP_USER;
use super::pdu::{MAX_SEGMENT_BYTES, Pdu, at, op};

/// Stages of a login.
const SECURITY: u8 = 0;
const FULL_FEATURE: u8 = 3;
/// In the flags: the sender is ready for the next stage.
const TRANSIT: u8 = 0x80;
/// In the flags: the text continues in the next message.
const CONTINUES: u8 = 0x40;

/// Status of a refused login, with its meaning.
type LoginStatus = (u16, &'static str);
const MALFORMED: LoginStatus = (0x0200, "the request is malformed");
const DENIED: LoginStatus = (0x0201, "the name or the secret is wrong");
const NOT_FOUND: LoginStatus = (0x0203, "there is no such target");

/// The result of a login.
#[derive(Debug, Clone, Copy)]
pub(super) struct SessionParameters {
    /// The initiator only asks for the target's name.
    pub(super) discovery: bool,
    /// Most bytes of data in a message to the initiator.
    pub(super) segment: usize,
    /// Most bytes in a sequence of messages.
    pub(super) burst: usize,
    /// The numbers of the next request and of the next status.
    pub(super) request: u32,
    pub(super) status: u32,
}

/// Identifies a session across reconnects: the initiator's name and the ISID.
pub(super) type InitiatorPort = (String, [u8; 6]);

pub(super) enum LoginStep {
    Continue,
    Done(SessionParameters),
    Refused(&'static str),
}

pub(super) struct Login<'a> {
    name: String,
    secret: &'a str,
    /// CHAP's identifier, followed by its challenge.
    challenge: [u8; 17],
    challenged: bool,
    authenticated: bool,
    declared: bool,
    agreed: SessionParameters,
    pub(super) initiator: InitiatorPort,
}

impl<'a> Login<'a> {
    pub(super) fn new(name: String, secret: &'a str, challenge: [u8; 17]) -> Self {
        let agreed = SessionParameters {
            discovery: false,
            segment: 8192,
            burst: MAX_SEGMENT_BYTES,
            request: 0,
            status: 0,
        };
        let (challenged, authenticated, declared) = (false, false, false);
        Self {
            name,
            secret,
            challenge,
            challenged,
            authenticated,
            declared,
            agreed,
            initiator: InitiatorPort::default(),
        }
    }

    pub(super) fn answer(&mut self, request: &Pdu) -> (Pdu, LoginStep) {
        let (flags, number) = (request.header[1], request.number(at::NUMBER));
        let mut answer = request
            .reply(op::LOGIN + op::RESPONSE, flags & 0x0c)
            .with(at::NUMBER, self.agreed.status)
            .with(at::EXP_CMD_SN, number)
            .with(at::MAX_CMD_SN, number);
        let negotiated = self.negotiate(request, &mut answer);
        (self.agreed.request, self.agreed.status) = (number, self.agreed.status + 1);
        if let Err((status, why)) = negotiated {
            answer.data.clear();
            return (answer.with(36, u32::from(status) << 16), LoginStep::Refused(why));
        }
        if flags & TRANSIT == 0 || !self.authenticated {
            return (answer, LoginStep::Continue);
        }
        answer.header[1] = flags;
        if flags & 3 != FULL_FEATURE {
            return (answer, LoginStep::Continue);
        }
        // The handle of the session, which must not be zero.
        answer.header[15] = 1;
        (answer, LoginStep::Done(self.agreed))
    }

    fn negotiate(&mut self, request: &Pdu, answer: &mut Pdu) -> Result<(), LoginStatus> {
        let flags = request.header[1];
        if request.code() != op::LOGIN || flags & CONTINUES != 0 {
            return Err(MALFORMED);
        }
        let find = |wanted| request.pairs().find(|(key, _)| *key == wanted).map(|(_, value)| value);
        if self.agreed.status == 0 {
            self.initiator.0 = find("InitiatorName").unwrap_or_default().to_ascii_lowercase();
            self.initiator.1.copy_from_slice(&request.header[8..14]);
            self.agreed.discovery = find("SessionType") == Some("Discovery");
            self.authenticated = self.agreed.discovery;
            if !self.agreed.discovery {
                find("TargetName")
                    .filter(|n| n.eq_ignore_ascii_case(&self.name))
                    .ok_or(NOT_FOUND)?;
                answer.add("TargetPortalGroupTag", 1);
            }
        }
        if flags >> 2 & 3 == SECURITY {
            return self.authenticate(find, answer);
        }
        if !self.authenticated {
            return Err(DENIED);
        }
        if !std::mem::replace(&mut self.declared, true) {
            answer.add("MaxRecvDataSegmentLength", MAX_SEGMENT_BYTES);
        }
        for (key, value) in request.pairs() {
            if let Some(value) = self.choose(key, value)? {
                answer.add(key, value);
            }
        }
        Ok(())
    }

    fn authenticate<'r>(
        &mut self,
        find: impl Fn(&'static str) -> Option<&'r str>,
        answer: &mut Pdu,
    ) -> Result<(), LoginStatus> {
        let offers = |list: &str, wanted| list.split(',').any(|one| one == wanted).then_some(());
        if let Some(methods) = find("AuthMethod") {
            let method = if self.agreed.discovery { "None" } else { "CHAP" };
            offers(methods, method).ok_or(DENIED)?;
            answer.add("AuthMethod", method);
        } else if let Some(algorithms) = find("CHAP_A") {
            // MD5
            offers(algorithms, "5").ok_or(DENIED)?;
            answer.add("CHAP_A", 5);
            answer.add("CHAP_I", self.challenge[0]);
            answer.add("CHAP_C", format!("0x{}", hex::encode(&self.challenge[1..])));
            self.challenged = true;
        } else if let Some(response) = find("CHAP_R") {
            let (identifier, challenge) = self.challenge.split_at(1);
            let expected = md5::compute([identifier, self.secret.as_bytes(), challenge].concat());
            let matches = binary(response).is_some_and(|response| response == expected.0);
            self.authenticated = self.challenged && find("CHAP_N") == Some(CHAP_USER) && matches;
        } else if !self.authenticated {
            return Err(DENIED);
        }
        (self.authenticated || find("CHAP_R").is_none()).then_some(()).ok_or(DENIED)
    }

    /// The answer to one offer, if it needs one.
    fn choose(&mut self, key: &str, offer: &str) -> Result<Option<String>, LoginStatus> {
        let length = || {
            let number = match offer.strip_prefix("0x") {
                Some(digits) => usize::from_str_radix(digits, 16),
                None => offer.parse(),
            };
            number.ok().filter(|n| *n >= 512).map(|n| n.min(MAX_SEGMENT_BYTES)).ok_or(MALFORMED)
        };
        Ok(Some(match key {
            "InitiatorName" | "InitiatorAlias" | "TargetName" | "SessionType" => return Ok(None),
            "MaxRecvDataSegmentLength" => {
                self.agreed.segment = length()?;
                return Ok(None);
            }
            "MaxBurstLength" => {
                self.agreed.burst = length()?;
                self.agreed.burst.to_string()
            }
            "FirstBurstLength" => length()?.to_string(),
            "HeaderDigest" | "DataDigest" => "None".into(),
            "InitialR2T" | "DataPDUInOrder" | "DataSequenceInOrder" => "Yes".into(),
            "ImmediateData" | "DefaultTime2Wait" => offer.into(),
            "IFMarker" | "OFMarker" => "No".into(),
            "MaxConnections" | "MaxOutstandingR2T" => "1".into(),
            "ErrorRecoveryLevel" | "DefaultTime2Retain" => "0".into(),
            _ => "NotUnderstood".into(),
        }))
    }
}

/// Decodes a binary value, which is hexadecimal or Base64.
fn binary(value: &str) -> Option<Vec<u8>> {
    match value.split_at_checked(2)? {
        ("0x" | "0X", digits) => hex::decode(digits).ok(),
        ("0b" | "0B", text) => base64::engine::general_purpose::STANDARD.decode(text).ok(),
        _ => None,
    }
}
