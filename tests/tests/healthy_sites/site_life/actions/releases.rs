//! Installs good and bad releases, and compares each verdict with what the clients have got.

use std::time::Duration;

use anyhow::{Context, Result};
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, CliOutput};

use super::TIME_TO_NOTICE;
use crate::model::Mode;
use crate::network::backend_host;
use crate::site_life::ledger::Place;
use crate::site_life::plan::{Release, Service};
use crate::site_life::site::Site;
use crate::site_life::verdicts::{Verdict, VerdictRecord};

/// The manual says that a bad verdict needs this many failed clients.
const MIN_FAILED_CLIENTS: usize = 5;

impl Site {
    /// Follows the manual's loop for one machine: drain, install, and `enable --verify`.
    pub(super) fn deploy(
        &mut self,
        service: Option<usize>,
        position: usize,
        release: Release,
        is_patient: bool,
    ) -> Result<()> {
        let machine = self.configuration.machines[service.unwrap_or_default()][position];
        let place = Place::Backends { service, machine };
        let target = self.target_name(service, machine);
        let services = self.services_on(service, machine);
        let start = self.now();
        self.drain_backends(service, machine, is_patient)?;
        self.install(&services, machine, release)?;
        let installed_at = self.now();
        let output = self.try_command(&["backend", "enable", &target, "--verify"])?;
        let verdict = self.record_verdict("enable --verify", release, &output)?;
        if verdict != Verdict::Good {
            self.allowances.allow_loss_before_arrival(self.now() - TIME_TO_NOTICE..self.now(), place);
        }
        self.judge_exit_status(&services, machine, verdict)?;
        if release == Release::Bad {
            // The verification visits a website, so it needs no client to see the failures.
            let has_website = services.iter().any(|own| own.mode == Mode::Http);
            self.judge_bad_release(has_website || self.has_visible_failures(place, installed_at), verdict);
            self.install(&services, machine, Release::Good)?;
        }
        if verdict != Verdict::Good {
            self.command(&["backend", "enable", &target])?;
        }
        self.allow_cost_of_release(place, installed_at, release, verdict);
        self.allowances.allow_moves(start..self.now() + TIME_TO_NOTICE, place);
        Ok(())
    }

    /// Adds the spare machine to a service, and then drains, removes and stops the oldest backend.
    pub(super) fn replace_backend(
        &mut self,
        index: usize,
        verified: Option<Release>,
        is_patient: bool,
    ) -> Result<()> {
        let service = self.configuration.services[index];
        let new = self.configuration.spare_machine(index);
        self.configuration.machines[index].push(new);
        if let Some(release) = verified {
            self.add_backend_with_verdict(service, new, release)?;
        } else {
            self.install(&[service], new, Release::Good)?;
        }
        // This changes nothing if the verdict was good.
        self.apply()?;
        self.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT)?;
        let old = self.configuration.machines[index][0];
        let start = self.now();
        self.drain_backends(Some(index), old, is_patient)?;
        self.command(&["backend", "remove", &service.backend_name(old)])?;
        self.configuration.machines[index].remove(0);
        self.servers.stop(service, old);
        self.allowances
            .allow_moves(start..self.now(), Place::Backends { service: Some(index), machine: old });
        Ok(())
    }

    /// Applies the file with `--verify`, and leaves a good release running on the new machine.
    fn add_backend_with_verdict(&mut self, service: Service, machine: usize, release: Release) -> Result<()> {
        let place = Place::Backends { service: Some(service.index), machine };
        self.install(&[service], machine, release)?;
        let start = self.now();
        let output = self.try_apply(&["--verify", "--confirm-within=20s"])?;
        let verdict = self.record_verdict("apply --verify", release, &output)?;
        if verdict != Verdict::Good {
            self.allowances.allow_loss_before_arrival(self.now() - TIME_TO_NOTICE..self.now(), place);
        }
        if release == Release::Bad {
            self.judge_bad_release(self.has_visible_failures(place, start), verdict);
            self.install(&[service], machine, Release::Good)?;
        }
        self.allow_cost_of_release(place, start, release, verdict);
        if release == Release::Bad || verdict != Verdict::Good {
            self.allowances.allow_moves(start..self.now() + TIME_TO_NOTICE, place);
        }
        Ok(())
    }

    fn install(&mut self, services: &[Service], machine: usize, release: Release) -> Result<()> {
        services.iter().try_for_each(|service| self.servers.start(*service, machine, release))
    }

    fn record_verdict(
        &mut self,
        command: &'static str,
        release: Release,
        output: &CliOutput,
    ) -> Result<Verdict> {
        let verdict = Verdict::from_exit_status(output.status.code());
        let verdict = verdict.with_context(|| format!("{command} has failed: {output:?}"))?;
        let output = output
            .stdout
            .lines()
            .skip_while(|line| !line.starts_with("verdict"))
            .collect::<Vec<_>>()
            .join(" ");
        self.note(format!("{verdict:?}: {output}"));
        self.verdicts.push(VerdictRecord { command, release, verdict, output });
        Ok(verdict)
    }

    /// A bad release fails its own clients, and a backend that is taken out closes its connections.
    fn allow_cost_of_release(&mut self, place: Place, start: Duration, release: Release, verdict: Verdict) {
        if release == Release::Bad || verdict != Verdict::Good {
            self.allowances.allow(start..self.now() + TIME_TO_NOTICE, move |loss| loss.is_at(place));
        }
    }

    /// The exit status must be 0 exactly if the backends serve again.
    fn judge_exit_status(&self, services: &[Service], machine: usize, verdict: Verdict) -> Result<()> {
        let status = self.cluster.status(&self.cluster.running_nodes()[0])?;
        for service in services {
            let backend =
                status.backend(service.name, &backend_host(machine)).context("a backend is missing")?;
            let serves = backend.admin == "enabled" && backend.health == "up";
            if serves != (verdict == Verdict::Good) {
                let name = service.backend_name(machine);
                self.report("verdicts", format!("the verdict is {verdict:?}, but {name} is {backend:?}"));
            }
        }
        Ok(())
    }

    /// Returns whether enough clients have failed at `place` for a verdict.
    fn has_visible_failures(&self, place: Place, start: Duration) -> bool {
        let losses = self.ledger.losses_since(start);
        losses.iter().filter(|loss| loss.is_at(place)).count() >= MIN_FAILED_CLIENTS
    }

    fn judge_bad_release(&self, is_visible: bool, verdict: Verdict) {
        if is_visible && verdict == Verdict::Good {
            self.report("verdicts", "a release that fails all its clients was judged good".to_owned());
        }
    }
}
