//! Describes the effect of loading or removing an address list.

use komainu_proto::admin::{AddressList, AddressListChangeResponse};
use komainu_view::render::pluralize;

use super::ActionEffect;
use crate::address_lists::{network_count, summarize_uses};
use crate::page::format_grouped_digits;

/// The number of added networks, and of removed ones, that the preview names.
const MAX_NAMED_NETWORKS: usize = 8;

impl ActionEffect {
    /// Describes the dry run `change` of the list `name`.
    pub(super) fn for_list_load(name: &str, change: AddressListChangeResponse) -> ActionEffect {
        let list: AddressList = change.list.unwrap_or_default();
        let is_new: bool = change.previous_digest.is_empty();
        let mut lines: Vec<String> =
            vec![format!("The list will have {}.", count(network_count(&list), "network"))];
        for (verb, total, examples) in [
            ("adds", change.added, &change.added_examples),
            ("removes", change.removed, &change.removed_examples),
        ] {
            if total > 0 {
                let networks: String = count(total.into(), "network");
                let examples: String = name_first(examples, total);
                lines.push(format!("The change {verb} {networks}: {examples}."));
            }
        }
        lines.push(match (change.changed, list.uses.is_empty()) {
            (false, _) => "The list has these networks already.".to_owned(),
            (true, true) => {
                format!("No service uses the list yet. Enter `@{name}` in a field that takes networks.")
            }
            (true, false) => format!("The change takes effect at once in {}.", summarize_uses(&list)),
        });
        if change.changed && !list.uses.is_empty() && change.shut_out.is_empty() {
            lines.push("The balancers know of no current client that it shuts out.".to_owned());
        }
        lines.extend(change.notes);
        let (title, button) = match is_new {
            true => (format!("Create the address list {name}?"), "Create the list"),
            false => (format!("Update the address list {name}?"), "Update the list"),
        };
        ActionEffect {
            title,
            lines,
            // The remedies are options of the command.
            warnings: change.warnings.into_iter().map(|warning| warning.summary).collect(),
            button,
            closes_connections: !change.shut_out.is_empty(),
            shut_out: change.shut_out,
            ..ActionEffect::default()
        }
    }

    /// Describes the dry run `change` that removes the list `name`.
    pub(super) fn for_list_removal(name: &str, change: AddressListChangeResponse) -> ActionEffect {
        let effect =
            format!("No service uses the list. You lose its {}.", count(change.removed.into(), "network"));
        ActionEffect {
            title: format!("Remove the address list {name}?"),
            lines: [vec![effect], change.notes].concat(),
            button: "Remove the list",
            ..ActionEffect::default()
        }
    }
}

fn count(number: u64, noun: &str) -> String {
    format!("{} {}", format_grouped_digits(number), pluralize(number, noun))
}

/// Joins the first of `examples`, and counts the rest of `total`.
fn name_first(examples: &[String], total: u32) -> String {
    let named: &[String] = &examples[..examples.len().min(MAX_NAMED_NETWORKS)];
    match u64::from(total).saturating_sub(named.len() as u64) {
        0 => named.join(", "),
        rest => format!("{} and {} more", named.join(", "), format_grouped_digits(rest)),
    }
}

#[cfg(test)]
mod tests {
    use komainu_proto::admin::{AddressListUse, ShutOutClient};

    use super::*;

    #[test]
    fn preview_says_whether_clients_are_shut_out() {
        let uses = vec![AddressListUse { service: "shop".to_owned(), key: "allow".to_owned() }];
        let mut change = AddressListChangeResponse {
            list: Some(AddressList { uses, ..AddressList::default() }),
            changed: true,
            previous_digest: "1".to_owned(),
            ..AddressListChangeResponse::default()
        };
        let harmless = ActionEffect::for_list_load("office", change.clone());
        assert!(harmless.lines.concat().contains("no current client"));
        assert!(!harmless.closes_connections);

        change.shut_out = vec![ShutOutClient { address: "192.0.2.7".to_owned(), service: "shop".to_owned() }];
        let harmful = ActionEffect::for_list_load("office", change);
        assert!(harmful.closes_connections && harmful.shut_out.len() == 1, "{harmful:?}");
        assert!(!harmful.lines.concat().contains("no current client"));
    }
}
