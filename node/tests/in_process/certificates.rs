//! Uploads of certificates whose keys the cluster already holds.

use komainu_config::pem::PemBlock;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

use crate::site::{Site, assert_contains};

#[test]
fn chain_for_a_stored_key_needs_no_key_and_pkcs7_is_explained() {
    let (site, dir) = (Site::start(), tempfile::tempdir().unwrap());
    let add = |code, name: &str, content: &str| {
        let path = dir.path().join("upload.pem");
        std::fs::write(&path, content).unwrap();
        site.run("lb1", code, &format!("certificate add {name} {}", path.display()))
    };
    let (mut ca, ca_key) =
        (CertificateParams::default(), KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    ca.distinguished_name.push(DnType::CommonName, "test CA");
    let (ca_pem, issuer) = (ca.self_signed(&ca_key).unwrap().pem(), Issuer::new(ca, ca_key));
    let issue = |key: &KeyPair, host: &str| {
        CertificateParams::new([host.to_owned()]).unwrap().signed_by(key, &issuer).unwrap().pem()
    };
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let leaf = issue(&key, "shop.example");
    assert_contains(&add(1, "shop", &leaf), &["no PRIVATE KEY", "holds none"]);
    assert_contains(&add(0, "shop", &(leaf.clone() + &key.serialize_pem())), &["upload the full chain"]);
    let completed = add(0, "shop", &(leaf + &ca_pem));
    assert!(!completed.contains("upload the full chain"), "{completed}");
    add(0, "www", &(issue(&key, "www.example") + &ca_pem));
    assert_contains(
        &add(
            1,
            "shop",
            &issue(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(), "shop.example"),
        ),
        &["holds none"],
    );

    let signed_data = [0x30, 11, 6, 9, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 7, 2];
    let pkcs7 = PemBlock::new("CERTIFICATE", &signed_data).to_string();
    assert_contains(&add(1, "shop", &pkcs7), &["PKCS #7", "openssl pkcs7 -in "]);
    assert_contains(
        &site.run("lb1", 0, "certificate csr create new --host new.example"),
        &["--key-type rsa-2048"],
    );
}
