//! Explains why a program on the owner cannot use a `nat-transparent` service.

use std::time::Duration;

use komainu_cluster::ClusterView;
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::{Mode, ServiceId};

/// The time that an administrator has to get from a failed login to `komainu status`.
const WARNING_LIFETIME: Duration = Duration::from_secs(300);

/// Returns a warning if the data path has recently rejected a local client of the service with this ID.
pub(crate) fn local_client_warning(view: &ClusterView, id: u32, age: Duration) -> Option<Warning> {
    let service = &view.state.service(ServiceId(id))?.config;
    (age < WARNING_LIFETIME && service.mode == Mode::NatTransparent)
        .then(|| Warning::LocalClientRejected { service: service.name.clone(), node: view.node.name.clone() })
}

#[cfg(test)]
mod tests {
    use komainu_proto::diagnostics::testing::assert_raised_and_cleared;

    use super::*;
    use crate::testing::{group_toml, owner_view, service_toml};

    #[test]
    fn rejected_local_client_is_reported_for_a_limited_time() {
        let group = group_toml("192.0.2.100", "inside_vips = [\"10.20.0.100\"]");
        let view = owner_view(&(group + &service_toml("nat-transparent", "10.20.0.11")));
        let warnings = |age| Vec::from_iter(local_client_warning(&view, view.state.services[0].id.0, age));
        assert_raised_and_cleared(
            "local_client_rejected",
            warnings(Duration::ZERO),
            warnings(WARNING_LIFETIME),
        );
    }
}
