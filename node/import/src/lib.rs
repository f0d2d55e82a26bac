//! Translates keepalived and HAProxy configuration files into a cluster configuration and a report.
//!
//! | Module | Content |
//! |---|---|
//! | `source` | Reads and decodes files, and numbers their statements. |
//! | `keepalived`, `haproxy` | Parse one format each, and add groups and ports to the plan. |
//! | `plan` | The groups and ports, and what happens to a blocked port. |
//! | `persistence` | Decides which services share their persistence. |
//! | `rehearsal` | Moves the plan to spare addresses. |
//! | `output` | Writes the TOML text. |
//! | `report` | The outcome of every statement, and the user's tasks. |
//! | [`invariants`] | The entry points of the fuzz targets. |
//!
//! The unit of translation is the listening port. A port is either translated completely or
//! *blocked*, in which case it stays with the original program. Anything that is not understood
//! blocks its port, so that an access rule is never dropped. The same holds for each word of a
//! statement: an option is translated, has a stated difference, is listed as harmless, or blocks.
//!
//! The report never quotes the arguments of a statement, apart from names, addresses and file
//! names, because arguments may be passwords.

#![forbid(unsafe_code)]

mod failover_speed;
mod haproxy;
mod interface;
pub mod invariants;
mod keepalived;
mod keys;
mod notes;
mod output;
mod persistence;
mod plan;
mod rehearsal;
mod report;
mod source;
#[cfg(test)]
mod tests;
mod word_list;

pub use self::interface::{Environment, Error, Input, MissingFact, Options, ValidationError};
pub use self::notes::{Outcome, Reason, Task};
use self::plan::Plan;
pub use self::report::{PortReport, Report, StatementReport};
use self::source::{Format, Sources};

/// How often the output is validated. Each failed round blocks the ports that caused errors, and
/// validation reports only the first 100 errors.
const MAX_VALIDATION_ROUNDS: usize = 8;

/// Translates `inputs`. Nothing is applied, written or run.
///
/// # Errors
/// A fact is missing, or the input cannot be translated at all.
pub fn import(inputs: &[Input], options: &Options, environment: &dyn Environment) -> Result<Report, Error> {
    let mut sources = Sources::new(environment);
    let (mut haproxy_files, mut keepalived_files) = (Vec::new(), Vec::new());
    for input in inputs {
        for file in sources.read_input(&input.path)? {
            match file.format()? {
                Format::Haproxy => haproxy_files.push(file),
                Format::Keepalived => keepalived_files.push((input.node.clone(), file)),
            }
        }
    }
    let mut plan = Plan::default();
    keepalived::translate(&keepalived_files, !haproxy_files.is_empty(), options, &mut sources, &mut plan)?;
    haproxy::translate(&haproxy_files, options, &mut sources, &mut plan)?;

    if !options.spares.is_empty() && !plan.groups.is_empty() {
        rehearsal::move_to_spares(&mut plan, &options.spares)?;
    }

    let mut errors = Vec::new();
    for round in 1..=MAX_VALIDATION_ROUNDS + 1 {
        let finished = plan.finish();
        let (configuration, port_of_service) = output::write_configuration(&finished, &sources);
        if finished.groups.is_empty() {
            return Err(Report::new(&finished, &sources, configuration).into_nothing_to_import());
        }
        errors = environment.validate(&configuration);
        if errors.is_empty() {
            return Ok(Report::new(&finished, &sources, configuration));
        }
        let port_of = |error: &ValidationError| port_of_service.get(error.service?).copied();
        let reason = |error: &ValidationError| format!("Komainu rejects the translation ({})", error.message);
        let mut rejected: Vec<(usize, String)> =
            errors.iter().filter_map(|error| Some((port_of(error)?, reason(error)))).collect();
        if rejected.is_empty() || round == MAX_VALIDATION_ROUNDS {
            // No single port is at fault, for example because all of them together exceed a limit.
            rejected.extend(port_of_service.iter().map(|index| (*index, reason(&errors[0]))));
        }
        if rejected.is_empty() {
            break;
        }
        for (index, reason) in rejected {
            let port = &mut plan.ports[index];
            port.notes.block(port.origin, reason);
        }
    }
    let messages: Vec<String> = errors.into_iter().map(|error| error.message).collect();
    Err(Error::Failed(format!("the imported configuration is invalid:\n{}", messages.join("\n"))))
}
