//! The backends' shares of the new clients. The cluster decides who gets them, and this module only divides.

use komainu_proto::admin::ServiceStatus;
use komainu_state::{AllowedTraffic, BackendState, ServiceState};

/// Returns each backend's share of the new connections, from 0 to 1.
pub(super) fn backend_traffic_shares(service: &ServiceStatus) -> Vec<f64> {
    let weights = service.backends.iter().map(|backend| {
        if backend.allowed_traffic == AllowedTraffic::NewClients.as_str() { backend.weight } else { 0 }
    });
    to_shares(&weights.collect::<Vec<u32>>())
}

/// Returns the name and the share of each backend, after `change` is made to every backend.
pub(super) fn shares_after(service: &ServiceState, change: impl Fn(&mut BackendState)) -> Vec<(String, f64)> {
    let (names, weights): (Vec<String>, Vec<u32>) =
        service.new_client_weights_after(change).into_iter().unzip();
    names.into_iter().zip(to_shares(&weights)).collect()
}

fn to_shares(weights: &[u32]) -> Vec<f64> {
    let all: f64 = weights.iter().copied().map(f64::from).sum();
    weights.iter().map(|weight| if all > 0.0 { f64::from(*weight) / all } else { 0.0 }).collect()
}

#[cfg(test)]
mod tests {
    use komainu_proto::admin::BackendStatus;
    use komainu_proto::domain::{AdminState, Health};

    use super::*;
    use crate::service_view::tests::{status_with_backends, test_backend_status};

    #[test]
    fn shares_follow_the_allowed_traffic_and_not_the_health() {
        let backend = |health, allowed: AllowedTraffic, weight| BackendStatus {
            allowed_traffic: allowed.as_str().to_owned(),
            weight,
            ..test_backend_status("be", AdminState::Enabled, health)
        };
        let status = status_with_backends(vec![
            backend(Health::Up, AllowedTraffic::ReturningClients, 5),
            backend(Health::Down, AllowedTraffic::NewClients, 3),
            backend(Health::Up, AllowedTraffic::NewClients, 1),
        ]);
        assert_eq!(backend_traffic_shares(&status.services[0]), [0.0, 0.75, 0.25]);
    }
}
