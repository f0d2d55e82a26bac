//! The servers on the backends, the tracked programs on the balancers, and their faults.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use komainu_lab::Lab;
use komainu_tests::kit::{Backend, Behaviour, Reply};

use super::network::PROGRAM_PORT;
use super::site::{Fault, Machine, Site};
use crate::message::{BACKEND_HEADER, CHECK_PATH};
use crate::network::SERVICE_PORT;

/// The threads of a hung server end within this time after their trial.
const HANG_POLL_INTERVAL: Duration = Duration::from_secs(2);

pub struct Servers {
    running: BTreeMap<String, Backend>,
    /// A server hangs for as long as this value exists.
    lifetime: Arc<()>,
}

impl Servers {
    pub fn start(lab: &Lab, site: &Site) -> Result<Servers> {
        let mut servers = Servers { running: BTreeMap::new(), lifetime: Arc::default() };
        for index in 0..site.backends {
            let behaviour = match site.fault {
                Fault::ActiveServerStepsDown(status) if index > 0 => fixed_status(status),
                _ => healthy(index),
            };
            servers.add(lab, Machine::Backend(index), SERVICE_PORT, behaviour)?;
        }
        if site.groups.iter().any(|group| group.has_floating_ip) {
            for (balancer, index) in Machine::BALANCERS.into_iter().zip(site.backends..) {
                servers.add(lab, balancer, PROGRAM_PORT, healthy(index))?;
            }
        }
        Ok(servers)
    }

    /// Injects `fault` if it is the fault of a backend's server.
    pub fn inject(&mut self, fault: &Fault) {
        let lifetime = Arc::downgrade(&self.lifetime);
        match *fault {
            Fault::ServerHangs => self.backend(0).behave(hung(lifetime)),
            Fault::ServerStops => self.backend(0).stop_listening(),
            Fault::ServerDies => self.kill(Machine::Backend(0)),
            Fault::ServerResponds(status) => self.backend(0).behave(fixed_status(status)),
            Fault::ActiveServerStepsDown(status) => {
                self.backend(0).behave(fixed_status(status));
                self.backend(1).behave(healthy(1));
            }
            Fault::PowerLoss(_) | Fault::CutOff(_) | Fault::Split | Fault::ProgramDies => {}
        }
    }

    /// Closes the sockets of a server, as the death of a process does.
    pub fn kill(&mut self, machine: Machine) {
        self.running.remove(&machine.name());
    }

    fn backend(&mut self, index: usize) -> &mut Backend {
        self.running.get_mut(&Machine::Backend(index).name()).unwrap()
    }

    fn add(&mut self, lab: &Lab, machine: Machine, port: u16, behaviour: Behaviour) -> Result<()> {
        let backend = Backend::start_with_priority(lab.host(&machine.name()), port, behaviour)?;
        self.running.insert(machine.name(), backend);
        Ok(())
    }
}

fn healthy(index: usize) -> Behaviour {
    let page = Reply::ok("page").header(&format!("{BACKEND_HEADER}: {index}")).keep_alive();
    Behaviour::http(
        move |request| if request.path() == CHECK_PATH { Reply::status(200) } else { page.clone() },
    )
}

fn fixed_status(status: u16) -> Behaviour {
    Behaviour::always(Reply::status(status).keep_alive())
}

/// Unlike [`Reply::hang`], a hung process does not even close a connection after its client has done so.
fn hung(lifetime: Weak<()>) -> Behaviour {
    Behaviour::always(Reply::close().then(move |_| {
        while lifetime.strong_count() > 0 {
            sleep(HANG_POLL_INTERVAL);
        }
        Ok(())
    }))
}
