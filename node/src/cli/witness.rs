//! `komainu witness`: a witness that keeps all of its files in one directory and needs no
//! privileges. It is the entry point of the container image.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use komainu_state::atomic_file::replace_file;

use super::args::{SetupArgs, WitnessArgs};
use super::output::Output;
use super::{CliError, node_identity, setup};

/// The file with the fingerprint of the last join code that was used. A container is restarted with the
/// same arguments, and must not wait for the inviting node then.
const USED_CODE_FILE: &str = "used-code";

/// Uses the join code unless that has been done before. Returns the path of the node file.
pub(super) async fn prepare_directory(output: &Output, args: WitnessArgs) -> Result<PathBuf, CliError> {
    let dir = std::path::absolute(&args.dir).map_err(|error| CliError::new(format!("--dir: {error}")))?;
    let (config, used) = (dir.join("node.toml"), dir.join(USED_CODE_FILE));
    let is_set_up = config.exists() && !setup::file::is_setup_unfinished(&config);
    // Kubernetes gives a volume's `fsGroup` access to every file at each start, and the image has no shell.
    // If this fails, loading the key reports its permissions.
    let _ = fs::set_permissions(setup::key_file_path(&config), fs::Permissions::from_mode(0o600));
    if let Some(address) = args.advertise.as_ref().filter(|_| is_set_up) {
        node_identity::renumber_stopped_node(output, &config, address).await?;
    }
    let Some(code) = args.join else {
        return is_set_up.then_some(config).ok_or_else(|| {
            CliError::new(format!(
                "{} holds no witness yet; add --join with the code from `komainu node invite ID --role witness`",
                dir.display()
            ))
        });
    };
    let fingerprint = setup::parse_join_code(&code)?.encryption_key().keyring().current().fingerprint();
    if is_set_up && fs::read(&used).is_ok_and(|known| known == fingerprint) {
        return Ok(config);
    }
    let args = SetupArgs {
        join: Some(code),
        replace: args.replace.filter(|_| !is_set_up),
        name: args.name,
        listen: args.listen,
        advertise: args.advertise,
        yes: true,
        no_start: true,
        is_bare_witness: true,
        config: config.clone(),
        data_dir: Some(dir.join("data")),
        run_dir: Some(dir.join("run")),
        ..SetupArgs::default()
    };
    match setup::run_setup_command(output, args).await {
        Ok(()) => replace_file(&used, &fingerprint, 0o600)
            .map_err(|error| CliError::new(format!("failed to write {}: {error}", used.display())))?,
        // A witness with an expired code may still have the right secret.
        Err(error) if is_set_up => _ = error.report(),
        Err(error) => return Err(error),
    }
    Ok(config)
}
