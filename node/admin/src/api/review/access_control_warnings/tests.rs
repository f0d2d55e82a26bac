use komainu_state::AddressList;

use super::*;

const LOGIN: &str = "auth_url = 'http://192.0.2.9/auth'";

/// Each line has a service's name and its keys, which `;` separates. `LOGIN` stands for a login.
fn services(lines: &str) -> Vec<Service> {
    let mut text = "[[group]]\nname = 'web'\nvips = ['192.0.2.100']\n".to_owned();
    for line in lines.lines().map(str::trim) {
        let (name, keys) = line.split_once(' ').unwrap_or((line, ""));
        text += &format!("[[service]]\nname = '{name}'\ngroup = 'web'\nvip = '192.0.2.100'\nmode = 'http'\n");
        let keys: String = keys.replace("LOGIN", LOGIN);
        let mut own: BTreeMap<&str, &str> =
            [("port ", "80"), ("backend ", "[{ name = 'a', address = '10.0.0.1', port = 80 }]")].into();
        own.extend(keys.split("; ").filter_map(|key| key.split_once('=')));
        for (key, value) in own {
            let table: &str =
                if ["port", "backend", "allow", "deny"].contains(&key.trim()) { "" } else { "http." };
            text += &format!("{table}{key}= {value}\n");
        }
    }
    komainu_config::document::parse("services.toml", &text).unwrap().document.services
}

fn describe(before: &str, after: &str, lists: [&AddressLists; 2]) -> String {
    let [before, after] = [before, after].map(services);
    let found = compare(&Vec::from_iter(&before), &Vec::from_iter(&after), lists);
    found.iter().map(|warning| format!("{}: {}\n", warning.path, warning.reason)).collect()
}

fn assert_warnings(cases: &[(&str, &str, &str)]) {
    for (before, after, expected) in cases {
        let found: String = describe(before, after, [&AddressLists::default(); 2]);
        assert_eq!(found.lines().count(), usize::from(!expected.is_empty()), "{before} -> {after}: {found}");
        assert!(expected.split(" … ").all(|part| found.contains(part)), "{before} -> {after}: {found}");
    }
}

#[test]
fn wider_networks_get_a_warning() {
    let office = "a LOGIN; no_login_from = ['10.0.0.0/9']";
    assert_warnings(&[
        (office, "a LOGIN; no_login_from = ['10.0.0.0/8']", "no_login_from … 10.128.0.0/9"),
        (office, "a LOGIN; no_login_from = ['10.0.0.0/10', '10.64.0.0/10']", ""),
        ("a LOGIN", office, "no_login_from … 10.0.0.0/9"),
        ("", "a LOGIN; no_login_from = ['0.0.0.0/0']", "no_login_from … 0.0.0.0/0"),
        ("a", "a LOGIN; no_login_from = ['2000::/3']", "no_login_from … 2000::/3"),
        ("", "a LOGIN; no_login_from = ['10.0.0.0/8', 'fc00::/7']", ""),
        ("a allow = ['10.0.0.0/9']", "a allow = ['10.0.0.0/8']", "allow … 10.128.0.0/9"),
        ("a deny = ['10.0.0.0/8']", "a deny = ['10.0.0.0/9']", ""),
        (
            "a allow = ['10.0.0.0/7']; deny = ['10.0.0.0/8']",
            "a allow = ['10.0.0.0/7']; deny = ['10.0.0.0/9']",
            "deny … 10.128.0.0/9",
        ),
        ("a deny = ['10.0.0.0/8']", "a", "deny: protection is removed"),
        ("a LOGIN; allow = ['10.0.0.0/9']", "a LOGIN; allow = ['10.0.0.0/8']", ""),
        (office, "a", "auth_url: protection is removed"),
        ("a haproxy = ['http-request deny if { src 10.0.0.1 }']", "a", "haproxy: protection is removed"),
        ("a haproxy = ['http-request set-header A b']", "a", ""),
    ]);
}

#[test]
fn more_trusted_proxies_get_a_warning_if_an_address_grants_access() {
    let office = "a LOGIN; no_login_from = ['10.0.0.0/9']";
    let neighbour = format!(
        "{office}\nb hosts = ['b.example']; LOGIN; no_login_from = ['10.0.0.1']; forwarded_from = ['198.51.100.0/24']"
    );
    let trusting = format!("{office}; forwarded_from = ['0.0.0.0/0']");
    assert_warnings(&[
        (office, &neighbour, "\"a\".http.forwarded_from … 198.51.100.0/24"),
        ("", &trusting, "forwarded_from … 0.0.0.0/0"),
        (&trusting, &trusting, ""),
        (
            "a allow = ['10.0.0.1']",
            "a allow = ['10.0.0.1']; proxy_protocol_from = ['10.1.0.0/16']",
            "proxy_protocol_from",
        ),
        ("a LOGIN", "a LOGIN; forwarded_from = ['0.0.0.0/0']", ""),
    ]);
}

#[test]
fn request_that_takes_a_more_open_route_gets_a_warning() {
    let site = "a LOGIN; hosts = ['a.example']";
    let with_site = |other: &str| format!("{site}\n{other}");
    let admin = "shop\nadmin LOGIN; paths = ['/admin']";
    let other_backend = "backend = [{ name = 'b', address = '10.0.0.2', port = 80 }]";
    assert_warnings(&[
        (admin, "shop", "\"shop\" … 192.0.2.100:80/admin"),
        (admin, "shop\nadmin LOGIN; paths = ['/admin/']", "80/admin "),
        (admin, "shop\nadmin LOGIN; paths = ['=/admin']", "80/admin/page"),
        (admin, "shop\nadmin LOGIN; paths = ['/adm']", ""),
        (admin, "shop\nstaff LOGIN; paths = ['/admin', '/b']", ""),
        (admin, "admin LOGIN; paths = ['/admin/']", ""),
        (&format!("{admin}; paths_ignore_case = true"), admin, "/ADMIN"),
        ("a LOGIN; paths = ['*.php']", "a LOGIN; paths = ['*.php']\nb paths = ['/app']", "/app/index.php"),
        (site, &with_site("b hosts = ['a.example']; paths = ['/api']"), "\"b\" … a.example/api"),
        (site, &with_site("b hosts = ['a.example']; match_headers = ['X-Beta:']"), "\"b\" … a.example/"),
        (site, &with_site("b hosts = ['a.example']; paths = ['/api']; LOGIN"), ""),
        (site, &with_site("b hosts = ['a.example']; paths = ['/ping']; responses = ['/* 200 ok']"), ""),
        (site, &with_site("b hosts = ['b.example']"), ""),
        (site, &with_site("b hosts = ['a.example']; port = 81"), "\"b\" … a.example/"),
        (&with_site("b port = 81"), &with_site("c port = 81"), ""),
        (site, &with_site(&format!("b port = 81; {other_backend}")), ""),
        (
            "a LOGIN; hosts = ['*.example']",
            "a LOGIN; hosts = ['*.example']\nb hosts = ['b.example']",
            "b.example/",
        ),
        ("a LOGIN", &format!("a LOGIN\nb hosts = ['b.example']; {other_backend}"), ""),
        ("a responses = ['/admin/* 403']", "a responses = ['/admin/old/* 403']", "80/admin/"),
        ("a responses = ['/admin/* 403']", "a responses = ['/admin/* 404']", ""),
    ]);
}

#[test]
fn list_update_that_widens_a_key_gets_a_warning() {
    let lists = |network: &str| -> AddressLists {
        let networks = [network.parse::<Network>().unwrap()].into_iter().collect();
        [AddressList { name: "office".to_owned(), networks, ..AddressList::default() }].into_iter().collect()
    };
    let [narrow, wide] = ["10.0.0.0/9", "10.0.0.0/8"].map(lists);
    for (service, key, [before, after]) in [
        ("a LOGIN; no_login_from = ['@office']", "no_login_from", [&narrow, &wide]),
        ("a allow = ['@office']", "allow", [&narrow, &wide]),
        ("a allow = ['10.0.0.0/7']; deny = ['@office']", "deny", [&wide, &narrow]),
        ("a allow = ['10.0.0.1']; forwarded_from = ['@office']", "forwarded_from", [&narrow, &wide]),
    ] {
        let found: String = describe(service, service, [before, after]);
        assert!(found.contains(key) && found.contains("10.128.0.0/9"), "{service}: {found}");
        assert_eq!(describe(service, service, [after, before]), "", "{service}");
    }
    let public: &str = "a deny = ['@office']";
    assert_eq!(describe(public, public, [&wide, &narrow]), "");
}
