//! The send and expect steps of `tcp` and `udp` health checks.
//!
//! A step is a keyword, one space and a value, as in `send PING\r\n`. Every node validates steps
//! when it applies a log entry, so the syntax must not change between releases.

/// One step of a check's dialogue with a backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckStep {
    /// Sends these bytes.
    Send(PayloadTemplate),
    /// Waits until the response contains these bytes.
    Expect(PayloadTemplate),
    /// Waits until the response matches this regular expression.
    ExpectRegex(String),
}

/// Bytes with placeholders for the check's credentials.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PayloadTemplate(Vec<PayloadTemplatePart>);

/// One element of a [`PayloadTemplate`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PayloadTemplatePart {
    /// A literal byte.
    Byte(u8),
    /// The placeholder `${user}`.
    User,
    /// The placeholder `${password}`.
    Password,
}

/// The reason why a step is invalid. The messages do not quote the step, which may hold a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StepError {
    /// The first word is not a keyword.
    #[error("the health check step does not begin with a known keyword")]
    UnknownKeyword,
    /// Nothing follows the keyword.
    #[error("the health check step has no value")]
    MissingValue,
    /// The value of a hexadecimal step is malformed.
    #[error("invalid hexadecimal bytes")]
    InvalidHex,
    /// A backslash does not begin a known escape sequence.
    #[error("invalid escape sequence")]
    InvalidEscape,
    /// `${` does not begin a known placeholder.
    #[error("unknown placeholder")]
    UnknownPlaceholder,
}

impl StepError {
    /// Returns advice on how to correct the step.
    pub fn suggested_fix(self) -> &'static str {
        match self {
            StepError::UnknownKeyword => {
                "begin the step with send, send-hex, expect, expect-hex or expect-regex, followed by a space"
            }
            StepError::MissingValue => "add a space and a value, as in \"expect +PONG\"",
            StepError::InvalidHex => "write two digits for each byte, as in \"send-hex 00 ff\"",
            StepError::InvalidEscape => r"use \r, \n, \t, \xNN, \$ or \\",
            StepError::UnknownPlaceholder => r"use ${user} or ${password}, or write \$ for a dollar sign",
        }
    }
}

impl std::str::FromStr for CheckStep {
    type Err = StepError;

    fn from_str(step: &str) -> Result<Self, StepError> {
        let (keyword, value) = step.split_once(' ').unwrap_or((step, ""));
        let parsed = match keyword {
            "send" => CheckStep::Send(PayloadTemplate::from_text(value)?),
            "send-hex" => CheckStep::Send(PayloadTemplate::from_hex(value)?),
            "expect" => CheckStep::Expect(PayloadTemplate::from_text(value)?),
            "expect-hex" => CheckStep::Expect(PayloadTemplate::from_hex(value)?),
            "expect-regex" => CheckStep::ExpectRegex(value.to_owned()),
            _ => return Err(StepError::UnknownKeyword),
        };
        let is_empty = parsed.template().map_or(value.is_empty(), |template| template.0.is_empty());
        if is_empty { Err(StepError::MissingValue) } else { Ok(parsed) }
    }
}

impl CheckStep {
    /// Returns whether the step contains `placeholder`.
    pub fn uses_placeholder(&self, placeholder: PayloadTemplatePart) -> bool {
        self.template().is_some_and(|template| template.0.contains(&placeholder))
    }

    fn template(&self) -> Option<&PayloadTemplate> {
        match self {
            CheckStep::Send(template) | CheckStep::Expect(template) => Some(template),
            CheckStep::ExpectRegex(_) => None,
        }
    }
}

impl PayloadTemplate {
    /// Returns the bytes with the placeholders replaced.
    pub fn render(&self, user: &str, password: &str) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.0.len());
        for part in &self.0 {
            match part {
                PayloadTemplatePart::Byte(byte) => bytes.push(*byte),
                PayloadTemplatePart::User => bytes.extend(user.as_bytes()),
                PayloadTemplatePart::Password => bytes.extend(password.as_bytes()),
            }
        }
        bytes
    }

    fn from_text(text: &str) -> Result<PayloadTemplate, StepError> {
        let mut parts = Vec::new();
        let mut rest = text.as_bytes();
        loop {
            let (part, len) = match rest {
                [] => return Ok(PayloadTemplate(parts)),
                [b'\\', b'r', ..] => (PayloadTemplatePart::Byte(b'\r'), 2),
                [b'\\', b'n', ..] => (PayloadTemplatePart::Byte(b'\n'), 2),
                [b'\\', b't', ..] => (PayloadTemplatePart::Byte(b'\t'), 2),
                [b'\\', literal @ (b'\\' | b'$'), ..] => (PayloadTemplatePart::Byte(*literal), 2),
                [b'\\', b'x', high, low, ..] => {
                    (parse_hex_byte(&[*high, *low]).ok_or(StepError::InvalidEscape)?, 4)
                }
                [b'\\', ..] => return Err(StepError::InvalidEscape),
                _ if rest.starts_with(b"${user}") => (PayloadTemplatePart::User, "${user}".len()),
                _ if rest.starts_with(b"${password}") => (PayloadTemplatePart::Password, "${password}".len()),
                [b'$', b'{', ..] => return Err(StepError::UnknownPlaceholder),
                [byte, ..] => (PayloadTemplatePart::Byte(*byte), 1),
            };
            parts.push(part);
            rest = &rest[len..];
        }
    }

    fn from_hex(text: &str) -> Result<PayloadTemplate, StepError> {
        let pairs = text.split_ascii_whitespace().flat_map(|group| group.as_bytes().chunks(2));
        pairs.map(parse_hex_byte).collect::<Option<_>>().map(PayloadTemplate).ok_or(StepError::InvalidHex)
    }
}

fn parse_hex_byte(digits: &[u8]) -> Option<PayloadTemplatePart> {
    let [high, low] = *digits else { return None };
    let value = char::from(high).to_digit(16)? * 16 + char::from(low).to_digit(16)?;
    u8::try_from(value).ok().map(PayloadTemplatePart::Byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_check_send_steps_render_the_expected_bytes() {
        for (step, bytes) in [
            ("send PING\r\n", &b"PING\r\n"[..]),
            (r"send PING\r\n", b"PING\r\n"),
            ("send  two spaces ", b" two spaces "),
            (r"send \x00\xFF\t\\\${user} $4", b"\0\xff\t\\${user} $4"),
            ("send AUTH ${user} ${password}", b"AUTH me ${user}\\n"),
            ("send-hex 00ff 0A\n10", b"\0\xff\n\x10"),
        ] {
            let Ok(CheckStep::Send(template)) = step.parse() else { panic!("{step}") };
            assert_eq!(template.render("me", r"${user}\n"), bytes, "{step}");
        }
    }

    #[test]
    fn invalid_steps_are_rejected() {
        for (step, error) in [
            ("", StepError::UnknownKeyword),
            ("send-binary 00", StepError::UnknownKeyword),
            ("expect", StepError::MissingValue),
            ("expect-regex ", StepError::MissingValue),
            ("expect-hex   ", StepError::MissingValue),
            ("send-hex 0 0", StepError::InvalidHex),
            ("send-hex 0x00", StepError::InvalidHex),
            ("send-hex é", StepError::InvalidHex),
            (r"send a\", StepError::InvalidEscape),
            (r"send \x4", StepError::InvalidEscape),
            ("send ${pasword}", StepError::UnknownPlaceholder),
        ] {
            assert_eq!(step.parse::<CheckStep>(), Err(error), "{step}");
        }
    }
}
