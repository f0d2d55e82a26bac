//! Hides configuration values from users with the `viewer` role if the values may contain access
//! tokens.
//!
//! An export for a viewer has the placeholder `(hidden)` in place of each such value. When that
//! export is applied or used in a dry run, the placeholders are replaced with the active values of
//! the same service or tracked check. Password hashes are handled in the same way by
//! [`super::password_masking`].

use std::collections::{BTreeMap, BTreeSet};

use komainu_cluster::state::{ConfigProblem, DiffLine, State};
use komainu_proto::diagnostics::FieldWarning;
use komainu_proto::domain::{Document, Group, HealthCheck, Service};

/// The placeholder for a hidden value.
const HIDDEN_PLACEHOLDER: &str = "(hidden)";

/// A configuration key whose values may contain tokens.
struct SecretBearingSetting {
    /// The key's path within a service.
    path: &'static str,
    get_values_from_service: fn(&mut Service) -> &mut [String],
    /// Returns how many leading bytes of a value stay visible to users with the `viewer` role.
    unmasked_prefix_len: fn(&str) -> usize,
}

const SENSITIVE_KEYS: [SecretBearingSetting; 9] = [
    SecretBearingSetting {
        path: "http.request_headers",
        get_values_from_service: |s| {
            s.http.as_mut().map(|http| http.request_headers.as_mut_slice()).unwrap_or_default()
        },
        unmasked_prefix_len: header_name_len,
    },
    SecretBearingSetting {
        path: "http.match_headers",
        get_values_from_service: |s| {
            s.http.as_mut().map(|http| http.match_headers.as_mut_slice()).unwrap_or_default()
        },
        unmasked_prefix_len: header_name_len,
    },
    SecretBearingSetting {
        path: "http.auth_url",
        get_values_from_service: |s| {
            s.http.as_mut().map(|http| http.auth_url.as_mut_slice()).unwrap_or_default()
        },
        // Show the URL up to the third slash, which covers the scheme, host and port. This part
        // holds no credentials, because validation rejects URLs with a user name.
        unmasked_prefix_len: |url| url.match_indices('/').nth(2).map_or(url.len(), |(at, _)| at + 1),
    },
    SecretBearingSetting {
        path: "http.haproxy",
        get_values_from_service: |s| {
            s.http.as_mut().map(|http| http.haproxy.as_mut_slice()).unwrap_or_default()
        },
        unmasked_prefix_len: |_| 0,
    },
    SecretBearingSetting {
        path: "health.headers",
        get_values_from_service: |s| &mut s.health.headers,
        unmasked_prefix_len: header_name_len,
    },
    SecretBearingSetting {
        path: "health.steps",
        get_values_from_service: |s| &mut s.health.steps,
        unmasked_prefix_len: unmasked_len_of_send_step,
    },
    SecretBearingSetting {
        path: "health.args",
        get_values_from_service: |s| &mut s.health.args,
        unmasked_prefix_len: |_| 0,
    },
    SecretBearingSetting {
        path: "health.body",
        get_values_from_service: |s| s.health.body.as_mut_slice(),
        unmasked_prefix_len: |_| 0,
    },
    SecretBearingSetting {
        path: "health.path",
        get_values_from_service: |s| std::slice::from_mut(&mut s.health.path),
        unmasked_prefix_len: |path| path.find('?').map_or(path.len(), |at| at + 1),
    },
];

/// Returns the length of `Name: ` at the start of a header line.
fn header_name_len(line: &str) -> usize {
    line.split_once(':').map_or(0, |(_, value)| line.len() - value.trim_start().len())
}

/// Returns how many leading bytes of a send/expect health check step stay visible. A `send` step
/// shows only its keyword. Any other step is shown in full.
fn unmasked_len_of_send_step(step: &str) -> usize {
    match step.trim_start().starts_with("send") {
        true => step.find(' ').map_or(0, |at| at + 1),
        false => step.len(),
    }
}

impl SecretBearingSetting {
    /// Replaces the secret part of each value with a placeholder. If several masked values would
    /// look the same, their placeholders are numbered, as in `(hidden 2)`. Each value can then be
    /// restored even after the user has edited the list.
    fn mask_values(&self, values: &[String]) -> Vec<String> {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        let mut masked = Vec::new();
        for value in values {
            let (visible, secret) = value.split_at((self.unmasked_prefix_len)(value));
            if secret.is_empty() {
                masked.push(value.clone());
                continue;
            }
            masked.push(match *counts.entry(visible).and_modify(|count| *count += 1).or_insert(1) {
                1 => format!("{visible}{HIDDEN_PLACEHOLDER}"),
                count => format!("{visible}(hidden {count})"),
            });
        }
        masked
    }
}

fn is_placeholder(value: &str) -> bool {
    let number = value.strip_suffix(')').and_then(|rest| rest.rsplit_once("(hidden"));
    number.is_some_and(|(_, number)| number.trim_start().bytes().all(|b| b.is_ascii_digit()))
}

/// Replaces every sensitive value with a placeholder.
pub fn hide_secrets(document: &mut Document) {
    document.services.iter_mut().for_each(hide_service_secrets);
    for tracked in document.groups.iter_mut().flat_map(|group| &mut group.track) {
        let mut service = wrap_health_check_in_service(tracked.check.clone());
        hide_service_secrets(&mut service);
        tracked.check = service.health;
    }
}

fn hide_service_secrets(service: &mut Service) {
    for key in &SENSITIVE_KEYS {
        let values = (key.get_values_from_service)(service);
        let masked = key.mask_values(values);
        values.clone_from_slice(&masked);
    }
}

/// Wraps a VIP group's health check in a dummy service. [`SENSITIVE_KEYS`] can then mask the check
/// like a service's health check.
fn wrap_health_check_in_service(health: HealthCheck) -> Service {
    Service { health, ..Service::default() }
}

/// Replaces each `(hidden)` placeholder with its real value. The value comes from the service of
/// the same name in the active configuration.
///
/// # Errors
/// Returns the first placeholder that stands for no active value. A placeholder must never be
/// stored, because the proxy would use it literally.
pub fn restore_secrets(services: &mut [Service], state: &State) -> Result<(), ConfigProblem> {
    for (i, service) in services.iter_mut().enumerate() {
        if !SENSITIVE_KEYS
            .iter()
            .any(|key| (key.get_values_from_service)(service).iter().any(|v| is_placeholder(v)))
        {
            continue;
        }
        let active = state.service_named(&service.name).map(|s| s.config.clone()).unwrap_or_default();
        if let Err(key) = restore_service_secrets(service, active) {
            return Err(unknown_placeholder_problem(format!("service[{i}] \"{}\".{key}", service.name)));
        }
    }
    Ok(())
}

/// Works like [`restore_secrets`] for the tracked checks of `groups`.
///
/// # Errors
/// Returns the first placeholder that stands for no active value.
pub fn unmask_secrets_in_groups(groups: &mut [Group], state: &State) -> Result<(), ConfigProblem> {
    for (i, group) in groups.iter_mut().enumerate() {
        let active_group = state.groups.iter().find(|active| active.config.name == group.name);
        for (j, tracked) in group.track.iter_mut().enumerate() {
            let active = active_group.and_then(|g| g.config.tracked_check_named(&tracked.effective_name()));
            let active =
                wrap_health_check_in_service(active.map(|known| known.check.clone()).unwrap_or_default());
            let mut service = wrap_health_check_in_service(tracked.check.clone());
            if let Err(key) = restore_service_secrets(&mut service, active) {
                let key = key.trim_start_matches("health.");
                return Err(unknown_placeholder_problem(format!(
                    "group[{i}] \"{}\".track[{j}].{key}",
                    group.name
                )));
            }
            tracked.check = service.health;
        }
    }
    Ok(())
}

/// Replaces each `(hidden)` placeholder in `service` with the real value from the `active` service.
/// If a placeholder matches no value, returns the path of its configuration key as the error.
fn restore_service_secrets(service: &mut Service, mut active: Service) -> Result<(), &'static str> {
    for key in &SENSITIVE_KEYS {
        let active = &*(key.get_values_from_service)(&mut active);
        let masked = key.mask_values(active);
        for value in (key.get_values_from_service)(service)
            .iter_mut()
            .filter(|v| is_placeholder(v) && !active.contains(v))
        {
            let at = masked.iter().position(|placeholder| placeholder == value).ok_or(key.path)?;
            value.clone_from(&active[at]);
        }
    }
    Ok(())
}

fn unknown_placeholder_problem(path: String) -> ConfigProblem {
    ConfigProblem {
        path,
        value: HIDDEN_PLACEHOLDER.to_owned(),
        reason: "this value is a placeholder for a masked secret, but the active configuration has no \
            matching secret"
            .to_owned(),
        action: "replace the placeholder with the secret, or export the configuration as an operator to get \
            it unmasked"
            .to_owned(),
    }
}

/// Returns whether `path` names a sensitive key of a tracked check, such as
/// `group[0] "web".track[1].headers[0]`.
fn is_secret_group_setting(path: &str) -> bool {
    let name = path.rsplit('.').next().and_then(|key| key.split('[').next());
    path.starts_with("group")
        && path.contains(".track")
        && SENSITIVE_KEYS
            .iter()
            .any(|key| key.path.strip_prefix("health.").is_some_and(|key| Some(key) == name))
}

/// Hides the old and new values of sensitive keys in a list of differences.
pub fn hide_secrets_in_diff(lines: &mut [DiffLine]) {
    let is_sensitive = |path: &str| {
        is_secret_group_setting(path) || SENSITIVE_KEYS.iter().any(|key| path.ends_with(key.path))
    };
    for line in lines.iter_mut().filter(|line| is_sensitive(&line.path)) {
        for value in [&mut line.from, &mut line.to].into_iter().flatten() {
            if !matches!(value.as_str(), "" | "none") {
                HIDDEN_PLACEHOLDER.clone_into(value);
            }
        }
    }
}

/// Hides the values of sensitive keys in the errors of a dry run.
pub fn hide_secrets_in_problems(problems: &mut [ConfigProblem]) {
    for problem in problems {
        hide_value(&problem.path, &mut problem.value);
    }
}

/// Hides the values of sensitive keys in the warnings of a dry run.
pub fn hide_secrets_in_warnings(warnings: &mut [FieldWarning]) {
    for warning in warnings {
        hide_value(&warning.path, &mut warning.value);
    }
}

fn hide_value(path: &str, value: &mut String) {
    let is_sensitive =
        is_secret_group_setting(path) || SENSITIVE_KEYS.iter().any(|key| path.contains(key.path));
    if !value.is_empty() && is_sensitive {
        HIDDEN_PLACEHOLDER.clone_into(value);
    }
}

/// Hides the details of HAProxy's configuration errors, because HAProxy quotes the rejected lines.
/// The details are hidden only if `document` contains a secret from a stored revision.
pub fn hide_secrets_in_proxy_problems(problems: &mut [ConfigProblem], document: &Document, state: &State) {
    let stored = secret_values(state.history.iter().flat_map(|revision| &revision.document.services));
    if secret_values(&document.services).is_disjoint(&stored) {
        return;
    }
    for problem in problems {
        HIDDEN_PLACEHOLDER.clone_into(&mut problem.value);
        "the proxy rejects this setting; the details are not shown, because they may contain secrets"
            .clone_into(&mut problem.reason);
        "repeat the dry run as an operator to see the details".clone_into(&mut problem.action);
    }
}

/// Returns the configuration values that are fully or partly masked for the `viewer` role.
fn secret_values<'a>(services: impl IntoIterator<Item = &'a Service>) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for service in services {
        let mut copy =
            Service { http: service.http.clone(), health: service.health.clone(), ..Service::default() };
        for key in &SENSITIVE_KEYS {
            found.extend(
                (key.get_values_from_service)(&mut copy)
                    .iter()
                    .filter(|v| (key.unmasked_prefix_len)(v) < v.len())
                    .cloned(),
            );
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use komainu_cluster::state::{Change, Command};
    use komainu_config::document;

    use super::*;

    #[test]
    fn hidden_values_are_restored_after_their_list_is_edited() {
        let text = r#"
            [[group]]
            name = "web"
            vips = ["192.0.2.100"]
            [[service]]
            name = "a"
            group = "web"
            vip = "192.0.2.100"
            port = 80
            mode = "http"
            http = { match_headers = ["X-Key: secret1", "X-Any:", "X-Key: secret2"] }
        "#;
        let mut document = document::parse("services.toml", text).unwrap().document;
        let mut state = State::default();
        let change = Change::Apply { document: document.clone(), if_revision: None, confirm_within_ms: None };
        state.apply(1, &Command::from_leader(0, change)).unwrap();
        fn match_headers_mut(document: &mut Document) -> &mut Vec<String> {
            &mut document.services[0].http.as_mut().unwrap().match_headers
        }

        hide_secrets(&mut document);
        assert_eq!(*match_headers_mut(&mut document), ["X-Key: (hidden)", "X-Any:", "X-Key: (hidden 2)"]);
        match_headers_mut(&mut document).remove(0);
        restore_secrets(&mut document.services, &state).unwrap();
        assert_eq!(*match_headers_mut(&mut document), ["X-Any:", "X-Key: secret2"]);

        match_headers_mut(&mut document).push("X-Other: (hidden)".to_owned());
        assert!(restore_secrets(&mut document.services, &state).unwrap_err().path.ends_with("match_headers"));
    }

    #[test]
    fn secrets_of_tracked_checks_are_hidden_and_restored() {
        let text = r#"
            [[group]]
            name = "web"
            vips = ["192.0.2.100"]
            track = [
                { type = "http", port = 80, path = "/up?secret1", headers = ["X-Key: secret2"] },
                { type = "redis", port = 6379, password = "secret3" },
            ]
        "#;
        let original = document::parse("services.toml", text).unwrap().document;
        let mut state = State::default();
        let change = Change::Apply { document: original.clone(), if_revision: None, confirm_within_ms: None };
        state.apply(1, &Command::from_leader(0, change)).unwrap();

        let mut shown = original.clone();
        hide_secrets(&mut shown);
        crate::api::password_masking::hide_passwords(&mut shown);
        assert!(!document::to_toml(&shown).contains("secret"));
        unmask_secrets_in_groups(&mut shown.groups, &state).unwrap();
        crate::api::password_masking::restore_passwords(&mut shown, &state);
        assert_eq!(shown, original);

        let changed = document::parse("services.toml", &text.replace("secret", "other")).unwrap().document;
        let mut lines = state.check_document(&changed).unwrap().lines;
        hide_secrets_in_diff(&mut lines);
        assert!(lines.len() == 3 && !format!("{lines:?}").contains("secret"), "{lines:?}");
    }
}
