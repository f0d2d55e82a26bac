//! Sends the additional frames that the engine generates, such as the TCP segments that close
//! connections to a dead backend.

use super::neighbour_queue::QueuedFrame;
use super::run::{EngineThread, HostStackFrameSender, is_addressed_to_host, own_mac, prepend_vnet_header};
use crate::engine::GeneratedFrame;
use crate::lane::virtio_net::VNET_HDR_LEN;
use crate::time::BootTime;

impl EngineThread {
    /// Takes the frames that the engine has generated. Each one is added to the transmit batch,
    /// queued for neighbour resolution, or delivered to the local host.
    pub(super) fn queue_generated_frames(&mut self) {
        const NO_OFFLOAD: &[u8; VNET_HDR_LEN] = &[0; VNET_HDR_LEN];
        while let Some(GeneratedFrame {
            bytes,
            egress_port: port,
            unresolved_next_hop: unresolved,
            lease_condition,
        }) = self.engine.poll_generated_frame()
        {
            if let Some(next_hop) = unresolved {
                // Dropping the frame here is harmless, because the engine sends it again if it gets
                // no response.
                if self.neighbour_queue.has_spare_capacity(port, next_hop) {
                    let queued =
                        QueuedFrame { bytes: prepend_vnet_header(NO_OFFLOAD, &bytes), lease_condition };
                    self.neighbour_queue.enqueue(port, next_hop, queued, BootTime::now());
                }
            } else if is_addressed_to_host(&bytes, own_mac(&self.engine, port)) {
                let to = HostStackFrameSender {
                    host_port: &mut self.host_tun_device,
                    engine: &mut self.engine,
                    next_hops: &self.next_hops,
                };
                to.deliver(&bytes, NO_OFFLOAD, lease_condition);
            } else {
                self.tx_batch.push_frame(&bytes, port, lease_condition);
            }
        }
    }
}
