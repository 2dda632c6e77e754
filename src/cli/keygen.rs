//! `quipu keygen`: creates the files with which a cluster uses TLS and has users.

use std::path::PathBuf;

use quipu_protocol::tls;
use serde::Serialize;

use super::ExitStatus;
use super::output::{Format, Output, tell};

#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct Args {
    /// The directory for the files; created if it does not exist
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

const AFTER_HELP: &str = "\
Creates three files, and keeps existing ones:
  cluster.key  the key of the cluster. All nodes need it, and nobody else
  admin.token  a token with full permissions, for the first administrator. To revoke
               it, delete the file from all nodes
  ca.crt       the cluster's CA certificate, for all clients. It is not secret

Copy the directory to all nodes, and set tls.dir there.

Examples:
  quipu keygen tls
  quipu serve --tls-dir tls ...
  quipu context add prod log-1:7401 --ca tls/ca.crt --token tls/admin.token
  quipu context use prod
  quipu user create shop --write 'orders*' > shop.token

JSON: {directory, has_new_key, has_new_token}";

#[derive(Debug, Serialize)]
struct Created<'a> {
    directory: &'a PathBuf,
    has_new_key: bool,
    has_new_token: bool,
}

pub(super) fn run(args: &Args, output: &mut Output) -> anyhow::Result<ExitStatus> {
    let directory = &args.directory;
    let created = tls::create(directory)?;
    if output.format == Format::Json {
        let has_new_token = created.admin_token;
        output.json(&Created { directory, has_new_key: created.key, has_new_token })?;
        return Ok(ExitStatus::Good);
    }
    let at = directory.display();
    let files = [
        ("cluster.key", created.key),
        ("admin.token", created.admin_token),
        ("ca.crt", created.ca_certificate),
    ];
    for (file, is_new) in files {
        output.line(&format!("{} {at}/{file}", if is_new { "created" } else { "kept" }))?;
    }
    tell(format!(
        "next: copy {at} to all nodes and set tls.dir there; clients need ca.crt and a token, see \
         `quipu user --help`"
    ));
    Ok(ExitStatus::Good)
}
