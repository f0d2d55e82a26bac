//! Removes the maintenance of services from the downtime of their backends.

use std::collections::BTreeMap;

use komainu_proto::diagnostics::EventData;
use komainu_state::{Event, State};

/// A start and an end in ms since the Unix epoch. An ongoing period has no end.
type Period = (u64, Option<u64>);

/// The periods of maintenance of each service, oldest first.
pub(super) struct MaintenancePeriods<'a>(BTreeMap<&'a str, Vec<Period>>);

impl<'a> MaintenancePeriods<'a> {
    pub(super) fn new(events: &'a [Event], state: &'a State) -> Self {
        let mut by_service: BTreeMap<&str, Vec<Period>> = BTreeMap::new();
        for event in events {
            match event.data {
                EventData::MaintenanceStarted { .. } => {
                    let periods = by_service.entry(&event.subject).or_default();
                    if !matches!(periods.last(), Some((_, None))) {
                        periods.push((event.wall_ms, None));
                    }
                }
                EventData::MaintenanceEnded {} => {
                    // Without its start, the maintenance is older than the events.
                    let periods = by_service.entry(&event.subject).or_insert_with(|| vec![(0, None)]);
                    if let Some((_, end @ None)) = periods.last_mut() {
                        *end = Some(event.wall_ms);
                    }
                }
                _ => {}
            }
        }
        for service in &state.services {
            if let Some(maintenance) = &service.maintenance {
                by_service
                    .entry(&service.config.name)
                    .or_insert_with(|| vec![(maintenance.started_ms, None)]);
            }
        }
        MaintenancePeriods(by_service)
    }

    /// Shortens or removes the outages of `backend` (`service/backend`) that began during a maintenance.
    pub(super) fn remove_from(&self, backend: &str, outages: &mut Vec<Period>) {
        let Some(periods) = backend.split_once('/').and_then(|(service, _)| self.0.get(service)) else {
            return;
        };
        outages.retain_mut(|(from, until)| {
            match periods.iter().find(|(start, end)| (*start..end.unwrap_or(u64::MAX)).contains(from)) {
                None => true,
                Some((_, None)) => false,
                Some((_, Some(end))) => {
                    *from = *end;
                    until.is_none_or(|until| until > *end)
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_downtime_outside_a_maintenance_counts() {
        let periods = MaintenancePeriods(BTreeMap::from([("web", vec![(100, Some(200)), (500, None)])]));
        let all = vec![(10, Some(20)), (110, Some(120)), (150, Some(230)), (510, None)];
        let mut outages = all.clone();
        periods.remove_from("mail/be1", &mut outages);
        assert_eq!(outages, all);
        periods.remove_from("web/be1", &mut outages);
        assert_eq!(outages, [(10, Some(20)), (200, Some(230))]);
    }
}
