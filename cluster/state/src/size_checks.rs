//! Checks the lengths of names and the sizes of values in a change. These checks do not depend on
//! the cluster state.
//!
//! The node that receives the API request runs these checks before it proposes the change, because
//! even a rejected log entry is written to every disk. The state machine keeps its own checks
//! ([`super::State::apply`]) as in every earlier release, since a check that only some nodes make
//! would let their states diverge.

use super::change::Change;
use super::order::AcmeAccount;
use super::users::{check_name, validate_password_hash};
use crate::deployment_step::DeploymentTarget;
use crate::outcome::Rejection;

/// The maximum length of any name. User names may have this length
/// ([`super::user::MAX_USER_NAME_LEN`]), and all other names have at most 63 bytes.
const MAX_NAME_LEN: usize = 64;
/// The maximum length of an encoded change other than `Apply`. The limit is several times the size
/// of a large change. Examples are a certificate, or a service with 1000 backends and a sorry page.
const MAX_CHANGE_LEN: usize = 4 << 20;
/// The maximum size of an ACME account in bytes. The limit leaves room for CA certificates.
const MAX_ACME_ACCOUNT_LEN: usize = 64 << 10;

impl Change {
    /// Checks the names and sizes in the change.
    ///
    /// # Errors
    /// Returns an error for the first name or value that is too long.
    pub fn check_names_and_sizes(&self) -> Result<(), Rejection> {
        for (field, name) in self.operator_supplied_names() {
            if name.len() > MAX_NAME_LEN {
                let start = &name[..name.floor_char_boundary(MAX_NAME_LEN)];
                let reason =
                    format!("the name has {} bytes, but a name can have at most {MAX_NAME_LEN}", name.len());
                return Err(Rejection::Value {
                    field: field.to_owned(), value: format!("{start}…"), reason
                });
            }
        }
        match self {
            Change::CertificatePut { certificate }
            | Change::CertificatePutAndVerify { certificate, .. }
            | Change::SigningRequestComplete { certificate, .. }
            | Change::CertificateOrder { stand_in: certificate, .. } => certificate.check_size(),
            Change::SigningRequestAdd { request } => request.check_size(),
            Change::AlertPut { receiver } => receiver.check_size(),
            Change::ClientBlock { reason, duration_ms, .. } => {
                crate::client_blocks::check_block(reason, *duration_ms)
            }
            Change::ServiceMaintenance { settings: Some(settings), .. } => settings.check(),
            Change::AcmeAccount { account } => account.check_size(),
            Change::UserAdd { name, password, .. } => {
                check_name(name).and_then(|()| validate_password_hash(password))
            }
            Change::UserSet { password: Some(password), .. } => validate_password_hash(password),
            _ => Ok(()),
        }
    }

    /// Checks the encoded length of the change.
    ///
    /// # Errors
    /// Fails if the change is too long.
    pub fn check_len(&self, len: usize) -> Result<(), Rejection> {
        if len <= MAX_CHANGE_LEN
            || matches!(
                self,
                Change::Apply { .. }
                    | Change::ApplyAndVerify { .. }
                    | Change::ApplyAndTakeOver { .. }
                    | Change::ManagedServices(_)
                    | Change::AddressList(_)
            )
        {
            return Ok(());
        }
        let reason = format!("the request exceeds the limit of {} MiB for one change", MAX_CHANGE_LEN >> 20);
        Err(Rejection::Value { field: "change".to_owned(), value: format!("{} MiB", len >> 20), reason })
    }

    /// Returns the operator-supplied names in this change. Each name is paired with its kind, such
    /// as `service` or `backend`.
    fn operator_supplied_names(&self) -> Vec<(&'static str, &str)> {
        match self {
            Change::ServiceAdd { service } => vec![("service", &service.name)],
            Change::ServiceRemove { service } | Change::ServiceMaintenance { service, .. } => {
                vec![("service", service)]
            }
            Change::BackendAdd { service, backend } => vec![("service", service), ("backend", &backend.name)],
            Change::BackendRemove { service, backend }
            | Change::BackendWeight { service, backend, .. }
            | Change::BackendAdmin { service, backend, .. }
            | Change::GuardedDrain { target: DeploymentTarget::Backend { service, backend }, .. }
            | Change::EnableAndVerify { target: DeploymentTarget::Backend { service, backend }, .. } => {
                vec![("service", service), ("backend", backend)]
            }
            Change::Switchover { group, .. } => vec![("group", group)],
            Change::ManagedServices(change) => {
                let services = change.services.iter().map(|service| &service.name).chain(&change.remove);
                services.map(|name| ("service", name.as_str())).chain([("group", &*change.group)]).collect()
            }
            Change::CertificatePut { certificate }
            | Change::CertificatePutAndVerify { certificate, .. }
            | Change::SigningRequestComplete { certificate, .. }
            | Change::CertificateOrder { stand_in: certificate, .. } => {
                vec![("certificate", &certificate.name)]
            }
            Change::SigningRequestAdd { request } => vec![("certificate", &request.name)],
            Change::SigningRequestCancel { name } => vec![("certificate", name)],
            Change::CertificateRemove { certificate } => vec![("certificate", certificate)],
            Change::UserAdd { name, .. }
            | Change::UserSet { name, .. }
            | Change::UserRemove { name }
            | Change::UserTotp { name, .. }
            | Change::UserEnrol { name, .. } => {
                vec![("user", name)]
            }
            Change::AddressList(change) => vec![("address list", change.name())],
            Change::LoginRemove { name } => vec![("method", name)],
            Change::AlertPut { receiver } => vec![("receiver", &receiver.name)],
            Change::AlertRemove { receiver } => vec![("receiver", receiver)],
            _ => Vec::new(),
        }
    }
}

impl AcmeAccount {
    fn check_size(&self) -> Result<(), Rejection> {
        let contacts: usize = self.contacts.iter().map(String::len).sum();
        let len = self.directory.len() + self.roots.len() + self.sealed.len() + contacts;
        if len <= MAX_ACME_ACCOUNT_LEN {
            return Ok(());
        }
        let reason = format!(
            "the ACME account exceeds the size limit of {} KB; include fewer CA certificates",
            MAX_ACME_ACCOUNT_LEN >> 10
        );
        Err(Rejection::Value { field: "account".to_owned(), value: format!("{} KB", len >> 10), reason })
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Certificate, MAX_ENCRYPTED_CERTIFICATE_LEN, Receiver};
    use super::*;

    #[test]
    fn oversized_changes_are_rejected_before_they_are_proposed() {
        let long = |len| "x".repeat(len);
        let certificate = |name: &str, len| Certificate {
            name: name.to_owned(),
            hosts: Vec::new(),
            not_after_ms: 0,
            issuer: String::new(),
            stands_in: false,
            sealed: long(len),
        };
        let receiver = Receiver {
            plain_relay: false,
            name: "a".to_owned(),
            shown: String::new(),
            sealed: long(1 << 20),
            trouble: String::new(),
        };
        let account = AcmeAccount {
            directory: long(1 << 20),
            contacts: vec![],
            roots: String::new(),
            sealed: String::new(),
        };
        for (change, field) in [
            (Change::ServiceRemove { service: long(60 << 20) }, "service"),
            (Change::BackendRemove { service: "a".to_owned(), backend: long(65) }, "backend"),
            (Change::UserRemove { name: "ü".repeat(40) }, "user"),
            (
                Change::CertificatePut { certificate: certificate("a", MAX_ENCRYPTED_CERTIFICATE_LEN + 1) },
                "certificate",
            ),
            (Change::AlertPut { receiver }, "receiver"),
            (Change::AcmeAccount { account }, "account"),
        ] {
            let text = change.check_names_and_sizes().unwrap_err().to_string();
            assert!(text.starts_with(field) && text.len() < 300, "{text}");
        }
        let fits =
            Change::CertificatePut { certificate: certificate(&long(63), MAX_ENCRYPTED_CERTIFICATE_LEN) };
        assert_eq!(fits.check_names_and_sizes(), Ok(()));
        assert!(fits.check_len(MAX_CHANGE_LEN + 1).is_err());
    }
}
