//! Detects the cloud provider from the firmware's DMI data in sysfs. No metadata service is
//! contacted.

use std::fs;
use std::path::{Path, PathBuf};

use komainu_proto::words;

/// The directories in which the package and `make install` put the owner hooks.
const HOOK_DIRS: [&str; 2] = ["/usr/share/komainu/hooks", "/usr/local/share/komainu/hooks"];
/// The chassis asset tag of every Azure virtual machine.
const AZURE_ASSET_TAG: &str = "7783-7084-3265-9085-8269-3286-77";

words! {
    /// A cloud provider whose network does not let plain ARP move an address.
    Cloud, "cloud" {
        /// Amazon Web Services.
        Aws = "aws",
        /// Microsoft Azure.
        Azure = "azure",
        /// Google Cloud.
        Google = "google",
        /// Hetzner Cloud.
        Hetzner = "hetzner",
    }
}

impl Cloud {
    /// Returns the cloud provider of the network on `interface`. Returns `None` for a virtual
    /// interface, such as a container's.
    pub fn detect_for_interface(interface: &str) -> Option<Cloud> {
        let device = Path::new("/sys/class/net").join(interface).join("device");
        device.exists().then(|| Self::from_dmi(Path::new("/sys/class/dmi/id")))?
    }

    fn from_dmi(directory: &Path) -> Option<Cloud> {
        let read = |name: &str| fs::read_to_string(directory.join(name)).unwrap_or_default();
        match read("sys_vendor").trim() {
            "Amazon EC2" => Some(Cloud::Aws),
            "Google" => Some(Cloud::Google),
            "Hetzner" => Some(Cloud::Hetzner),
            _ if read("chassis_asset_tag").trim() == AZURE_ASSET_TAG => Some(Cloud::Azure),
            _ => None,
        }
    }

    /// Returns the path of this cloud's owner hook. Returns `None` if the cloud needs no hook,
    /// because announcing an address is enough to move it.
    pub fn owner_hook_path(self) -> Option<PathBuf> {
        let place = HOOK_DIRS.iter().find(|place| Path::new(place).exists()).unwrap_or(&HOOK_DIRS[0]);
        (self != Cloud::Google).then(|| Path::new(place).join(self.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cloud_is_detected_from_dmi_data() {
        let dir = tempfile::tempdir().unwrap();
        for (vendor, tag, cloud) in [
            ("Amazon EC2\n", "", Some(Cloud::Aws)),
            ("Microsoft Corporation\n", "7783-7084-3265-9085-8269-3286-77\n", Some(Cloud::Azure)),
            // This is Hyper-V outside Azure.
            ("Microsoft Corporation\n", "0000-0000\n", None),
            ("Google\n", "", Some(Cloud::Google)),
            ("Hetzner\n", "", Some(Cloud::Hetzner)),
            ("QEMU\n", "", None),
        ] {
            fs::write(dir.path().join("sys_vendor"), vendor).unwrap();
            fs::write(dir.path().join("chassis_asset_tag"), tag).unwrap();
            assert_eq!(Cloud::from_dmi(dir.path()), cloud, "{vendor}");
        }
        assert_eq!(Cloud::from_dmi(Path::new("/nonexistent")), None);
        assert_eq!(Cloud::detect_for_interface("lo"), None);
    }

    #[test]
    fn every_cloud_hook_exists_in_the_package() {
        let hooks = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/hooks");
        for hook in Cloud::ALL.iter().filter_map(|cloud| cloud.owner_hook_path()) {
            assert!(hooks.join(hook.file_name().unwrap()).is_file(), "{}", hook.display());
        }
    }
}
