//! Derives the stickiness of a service from the declarations of its keys.

use crate::domain::{Http, Service};
use crate::keys::{Stickiness, StickySetting, keys_of};

impl Service {
    /// Returns whether a client keeps its backend, because the service remembers it or hashes its address.
    pub fn is_sticky(&self) -> bool {
        self.remembers_clients() || self.has_source_ip_scheduler()
    }

    /// Returns whether a table, a cookie or a token returns a client to its backend.
    pub fn remembers_clients(&self) -> bool {
        self.sets_key_with(&[Stickiness::ByContent, Stickiness::ByAddress])
    }

    /// Returns whether the service recognises its clients by a cookie or another value.
    pub fn is_sticky_by_content(&self) -> bool {
        self.sets_key_with(&[Stickiness::ByContent])
    }

    /// Returns all keys that affect stickiness, in the same order for every service. A key that is not set has its
    /// implied value.
    pub fn sticky_settings(&self) -> Vec<StickySetting> {
        // The scheduler is in no table of keys, because its default depends on the mode.
        let value = Some(self.scheduler.to_string());
        let mut settings = vec![StickySetting { key: "scheduler", effect: Stickiness::Placement, value }];
        settings.extend(self.http.as_ref().unwrap_or(&Http::default()).declared_sticky_settings());
        settings.extend(self.declared_sticky_settings());
        for setting in settings.iter_mut().filter(|setting| setting.value.is_none()) {
            let mut keys = keys_of("service").chain(keys_of("service.http"));
            setting.value = keys.find(|key| key.name == setting.key).and_then(|key| key.implied.clone());
        }
        settings
    }

    fn sets_key_with(&self, effects: &[Stickiness]) -> bool {
        let of_proxy = self.http.iter().flat_map(Http::declared_sticky_settings);
        let mut settings = of_proxy.chain(self.declared_sticky_settings());
        settings.any(|setting| setting.value.is_some() && effects.contains(&setting.effect))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::domain::Scheduler;
    use crate::keys::KEYS;

    #[test]
    fn every_key_that_is_described_as_sticky_is_declared_as_sticky() {
        let words = ["stick", "persisten", "affinity", "same backend", "on one backend", "moves clients"];
        let undeclared = KEYS.iter().filter(|key| key.stickiness.is_none()).filter(|key| {
            let text = format!("{} {}", key.name, key.paragraphs().join(" ")).to_lowercase();
            words.iter().any(|word| text.contains(word))
        });
        // Komainu sets this key in order to move no client.
        assert_eq!(undeclared.map(|key| key.path()).collect::<Vec<_>>(), ["service.backend.internal_name"]);
    }

    #[test]
    fn sticky_settings_have_every_declared_key() {
        let declared = KEYS.iter().filter_map(|key| Some(format!("{} {:?}", key.name, key.stickiness?)));
        let settings = Service::default().sticky_settings();
        let listed = settings.iter().map(|setting| format!("{} {:?}", setting.key, setting.effect));
        assert_eq!(listed.collect::<BTreeSet<_>>(), declared.collect::<BTreeSet<_>>());
    }

    #[test]
    fn service_is_sticky_with_each_kind_of_stickiness() {
        let with_http = |http: Http| Service { http: Some(http), ..Service::default() };
        let by = |value: &str| with_http(Http { sticky_by: Some(value.to_owned()), ..Http::default() });
        let with_cookie = with_http(Http { cookie: Some("SERVER".to_owned()), ..Http::default() });
        for (service, expected) in [
            (with_cookie, [true, true, true]),
            (by("header:X-User"), [true, true, true]),
            (by("rdp_token"), [true, true, true]),
            (Service { persistence_ms: Some(1000), ..Service::default() }, [true, true, false]),
            (Service { scheduler: Scheduler::SourceIp, ..Service::default() }, [true, false, false]),
            (Service { persistence_prefix: Some(24), ..Service::default() }, [false, false, false]),
        ] {
            let found = [service.is_sticky(), service.remembers_clients(), service.is_sticky_by_content()];
            assert_eq!(found, expected, "{:?}", service.changed_fields());
            assert_ne!(service.sticky_settings(), Service::default().sticky_settings());
        }
    }

    #[test]
    fn implied_value_is_no_change() {
        let explicit =
            Service { persistence_prefix: Some(32), http: Some(Http::default()), ..Service::default() };
        assert_eq!(explicit.sticky_settings(), Service::default().sticky_settings());
    }
}
