//! Hides health check passwords and the password hashes in a service's `users`. They are hidden
//! from the `viewer` role and on all web console pages. Applying a configuration with hidden values
//! keeps the stored passwords.

use komainu_cluster::state::State;
use komainu_proto::domain::Document;
use komainu_proto::password::Password;

/// Replaces every password and password hash with a placeholder.
pub fn hide_passwords(document: &mut Document) {
    let tracked = document.groups.iter_mut().flat_map(|group| &mut group.track).map(|t| &mut t.check);
    let checks = document.services.iter_mut().map(|service| &mut service.health).chain(tracked);
    for password in checks.filter_map(|check| check.password.as_mut()) {
        *password = Password::redacted();
    }
    for login in document.services.iter_mut().filter_map(|s| s.http.as_mut()).flat_map(|http| &mut http.users)
    {
        *login = login.redacted();
    }
}

/// Replaces each password placeholder with the stored value. A service's passwords are looked up by
/// service name and user name. A tracked check's password is looked up by group name and check
/// name.
pub fn restore_passwords(document: &mut Document, state: &State) {
    for group in &mut document.groups {
        let Some(active) = state.groups.iter().find(|active| active.config.name == group.name) else {
            continue;
        };
        for tracked in &mut group.track {
            if tracked.check.password.as_ref().is_some_and(Password::is_redacted)
                && let Some(known) = active.config.tracked_check_named(&tracked.effective_name())
                && known.check.password.is_some()
            {
                tracked.check.password.clone_from(&known.check.password);
            }
        }
    }
    for service in &mut document.services {
        if service.health.password.as_ref().is_some_and(Password::is_redacted)
            && let Some(password) =
                state.service_named(&service.name).and_then(|s| s.config.health.password.clone())
        {
            service.health.password = Some(password);
        }
        let known = state.service_named(&service.name).and_then(|s| s.config.http.as_ref());
        let known = known.map(|http| http.users.as_slice()).unwrap_or_default();
        let logins = service.http.iter_mut().flat_map(|http| &mut http.users);
        for login in logins.filter(|login| login.is_redacted()) {
            if let Some(same) = known.iter().find(|known| known.name() == login.name()) {
                *login = same.clone();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use komainu_cluster::state::{Change, Command};

    use super::*;
    use komainu_config::document;

    #[test]
    fn hidden_hashes_are_restored_on_apply() {
        let hash = format!("$6$salt${}", "a".repeat(86));
        let text = format!(
            "[[group]]\nname = \"web\"\nvips = [\"192.0.2.100\"]\n[[service]]\nname = \"a\"\ngroup = \"web\"\nvip = \"192.0.2.100\"\n\
             port = 80\nmode = \"http\"\nhttp = {{ users = [\"anna:{hash}\"] }}\n\
             health = {{ type = \"redis\", password = \"opensesame\" }}\n"
        );
        let document = document::parse("services.toml", &text).unwrap().document;
        let mut state = State::default();
        let change = Change::Apply { document: document.clone(), if_revision: None, confirm_within_ms: None };
        state.apply(1, &Command::from_leader(0, change)).unwrap();
        let mut shown = document.clone();
        hide_passwords(&mut shown);
        assert!(!document::to_toml(&shown).contains(&hash));
        assert!(!document::to_toml(&shown).contains("opensesame"));
        restore_passwords(&mut shown, &state);
        assert_eq!(shown, document);
    }
}
