//! The plain balancer, which has no automation beyond active health checks and connection retries.

mod haproxy;
mod nftables;

use anyhow::Result;
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::{Lab, Process};

use crate::model::Site;
use crate::network::{BALANCER_HOST, PREFIX_LENGTH, VIP};

/// Starts the balancer, and returns its process if it has one.
pub fn start(lab: &Lab, site: &Site) -> Result<Option<Process>> {
    lab.host(BALANCER_HOST).add_address(SERVICE_SEGMENT, VIP, PREFIX_LENGTH)?;
    if site.config.mode.is_proxy() {
        haproxy::start(lab, site).map(Some)
    } else {
        nftables::load(lab, &site.config).map(|()| None)
    }
}
