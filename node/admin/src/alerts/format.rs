//! Payload formats for webhooks. Each chat service needs its own format, and rejects or silently
//! drops any other.

use komainu_proto::words;
use serde_json::{Value, json};

use super::message::Message;

words! {
    /// The payload format of a webhook.
    Format, "format" {
        /// Generic JSON for scripts. The field `text` has the whole message, and `alerts` lists the
        /// individual alerts.
        Json = "json",
        /// Slack and compatible services, such as Mattermost and Rocket.Chat.
        Slack = "slack",
        /// Google Chat, which rejects unknown fields.
        GoogleChat = "google-chat",
        /// Discord.
        Discord = "discord",
        /// Microsoft Teams workflows. They respond with 202 to any payload, but display only cards.
        Teams = "teams",
    }
}

/// The maximum length of a chat message in characters. Discord has a lower limit for `content`.
const MAX_CHAT_CHARS: usize = 4000;
const MAX_DISCORD_CHARS: usize = 2000;

impl Format {
    /// Returns the default format for a webhook's host and path.
    pub(super) fn default_for_url(host: &str, path: &str) -> Format {
        let path = path.split('?').next().unwrap_or_default();
        match host.to_ascii_lowercase().as_str() {
            "hooks.slack.com" | "hooks.slack-gov.com" => Format::Slack,
            "chat.googleapis.com" => Format::GoogleChat,
            "discord.com" | "discordapp.com" if path.ends_with("/slack") => Format::Slack,
            "discord.com" | "discordapp.com" => Format::Discord,
            host if [".logic.azure.com", ".api.powerplatform.com", ".webhook.office.com"]
                .iter()
                .any(|service| host.ends_with(service)) =>
            {
                Format::Teams
            }
            _ => Format::Json,
        }
    }

    /// Returns the payload for `message`. Names and backend responses are untrusted, so mentions in
    /// them are disabled.
    pub(super) fn render_body(self, message: &Message) -> String {
        let body = match self {
            Format::Json => return message.webhook_json.clone(),
            Format::Slack => {
                let text = message
                    .truncated_text(MAX_CHAT_CHARS)
                    .replace('&', "&amp;")
                    .replace('<', "&lt;")
                    .replace('>', "&gt;");
                json!({ "text": text })
            }
            Format::GoogleChat => {
                json!({ "text": message.truncated_text(MAX_CHAT_CHARS).replace("<users/", "< users/") })
            }
            Format::Discord => {
                json!({ "content": message.truncated_text(MAX_DISCORD_CHARS), "allowed_mentions": { "parse": [] } })
            }
            Format::Teams => adaptive_card(message),
        };
        body.to_string()
    }
}

/// Returns a Microsoft Teams payload with an Adaptive Card. The payload also has the fields of the
/// generic JSON format, so that a custom workflow can read them.
fn adaptive_card(message: &Message) -> Value {
    let shown = message.truncated_text(MAX_CHAT_CHARS);
    let line = |line: &str| json!({ "type": "TextBlock", "text": line, "wrap": true });
    let content = json!({
        "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
        "type": "AdaptiveCard",
        "version": "1.4",
        "body": shown.lines().map(line).collect::<Vec<_>>(),
    });
    let mut body: Value = serde_json::from_str(&message.webhook_json).unwrap_or_default();
    body["type"] = "message".into();
    body["attachments"] =
        json!([{ "contentType": "application/vnd.microsoft.card.adaptive", "content": content }]);
    body
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_is_chosen_by_the_url() {
        for (host, path, form) in [
            ("hooks.slack.com", "/services/T0/B0/x", Format::Slack),
            ("chat.googleapis.com", "/v1/spaces/A/messages?key=k&token=t", Format::GoogleChat),
            ("discord.com", "/api/webhooks/1/x?wait=true", Format::Discord),
            ("discord.com", "/api/webhooks/1/x/slack", Format::Slack),
            (
                "prod-12.westeurope.logic.azure.com",
                "/workflows/1/triggers/manual/paths/invoke",
                Format::Teams,
            ),
            ("Default1.2.environment.api.powerplatform.com", "/powerautomate/x", Format::Teams),
            ("chat.example.com", "/hooks/x", Format::Json),
            ("logic.azure.com.example.com", "/", Format::Json),
        ] {
            assert_eq!(Format::default_for_url(host, path), form, "{host}{path}");
        }
    }
}
