//! Validates the address lists that the keys of services name.

use komainu_proto::keys::FieldPath;

use super::Validator;

impl Validator<'_> {
    pub(super) fn check_address_lists(&mut self) {
        let Some(lists) = &self.context.address_lists else { return };
        for (i, service) in self.document.services.iter().enumerate() {
            for (key, entries) in service.network_keys() {
                for (position, entry) in entries.iter().enumerate() {
                    let Some(name) = entry.list_name().filter(|name| lists.get(name).is_none()) else {
                        continue;
                    };
                    let path: FieldPath = self.service_path(i).key(key).index(position);
                    let action = format!(
                        "correct the name, or create the list with `komainu address-list load {name} FILE`"
                    );
                    self.reject(&path, entry, "the cluster has no address list with this name", action);
                }
            }
        }
    }
}
