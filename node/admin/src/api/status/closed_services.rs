//! The warning about a service whose access rules deny all clients.

use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::Service;
use komainu_proto::network_entry::networks_in;
use komainu_state::closed_service::Closure;
use komainu_state::{AddressLists, State};

/// Returns a warning for each service that denies all clients by mistake.
pub(super) fn warnings(state: &State) -> impl Iterator<Item = Warning> + '_ {
    state.per_vip_states_by_service().filter_map(|vips| warning(&vips[0].config, &state.address_lists))
}

fn warning(service: &Service, lists: &AddressLists) -> Option<Warning> {
    let closure: Closure = Closure::find(service, lists)?;
    // Whoever denies a whole address family means to close the service, as the Kubernetes controller does.
    let is_intended: bool =
        closure == Closure::AllDenied && networks_in(&service.deny).any(|network| network.prefix_len() == 0);
    (!is_intended).then(|| Warning::ServiceAdmitsNobody {
        service: service.name.clone(),
        reason: closure.reason().to_owned(),
        remedy: closure.remedy().to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use komainu_proto::diagnostics::testing::assert_raised_and_cleared;

    use super::*;

    fn warning_about_denied(networks: &[&str]) -> Option<Warning> {
        let deny = networks.iter().map(|network| network.parse().unwrap()).collect();
        let service = Service { vip: "192.0.2.100".parse().unwrap(), deny, ..Service::default() };
        warning(&service, &AddressLists::default())
    }

    #[test]
    fn service_that_denies_everybody_gets_a_warning_unless_that_is_intended() {
        assert_raised_and_cleared(
            "service_admits_nobody",
            warning_about_denied(&["0.0.0.0/1", "128.0.0.0/1"]),
            warning_about_denied(&["0.0.0.0/1"]),
        );
        assert!(warning_about_denied(&["0.0.0.0/0"]).is_none());
    }
}
