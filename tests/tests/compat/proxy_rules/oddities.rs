//! Turns an ordinary request into an unusual one.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::conversation::Request;
use super::requests::choose_word;

/// The most bytes of headers that HAProxy accepts: its buffer without the space that it reserves for rewriting.
pub const HEADER_BYTES_LIMIT: usize = 32_768 - 8192;
pub const HEADER_COUNT_LIMIT: usize = 256;
const PATH_BYTES_LIMIT: usize = 10_000;
const AUTHORITY_BYTES_LIMIT: usize = 260;

/// In these lists, `{h}` stands for a configured host, `{H}` for that name in upper case, and `{p}` for a path.
const HOSTS: &str = "{H} {H}:80 {h}. {h}.. {H}.:8080 {h}:80 {h}:443 {h}:0 {h}:99999 {h}: {h}.: {h}:x {h}:80x {h}:80:80 \
    {h}::80 .{h} :80 . x{h} a.{h} a.b.{h} {h}.evil.test {h}x {h}/ {h}/admin {h}/%2F {h}%2F {h},other.example.com \
    other.example.com,{h} user@{h} {h}@other.example.com {h}:80@other.example.com {h}#x {h}?x {h}; {h}\\ {h}%00 \
    \"{h}\" {h}\" a_b.example.com -.example.com é.example.com .example.com a..example.com example.com unknown.test \
    localhost other.example.com. SHOP.EXAMPLE.COM passed.example.com * *.example.com ?{h} ?* 192.0.2.100 192.0.2.100. \
    192.0.2.100:80 [2001:db8::64] [2001:DB8::64]:443 [::1]: [::1]x [::1 ::1 [] [g::1] [::1]:x [{h}] [::ffff:192.0.2.1]";
const TARGETS: &str = "http://{h}{p} https://{h}{p} HTTP://{H}{p} http://{h}.{p} http://{h}:80{p} https://{h}:443{p} \
    http://{h}:8080{p} http://{h} http://{h}?x=/admin http://other.example.com{p} http://unknown.test{p} \
    http://user@{h}{p} http://{h}@other.example.com{p} http://{p} http://[::1]{p} http://{h}#x http://{h}:x{p} \
    ftp://{h}{p} http:{p} //{h}{p} {h}{p} {h}:80 * *{p} admin ?x {p}#x {p}?a#b # /?u=http://other.example.com/";
const PATHS: &str = "/{p} /.{p} /x/..{p} /x/%2e%2e{p} /x/..;{p} /x%2f..{p} {p}/ {p}// {p}/. {p}/.. {p}/./x {p}/../admin \
    {p};a=b {p};a/b {p}%3Ba/b {p}\\x {p}%5cx {p}%00 {p}% {p}%zz {p}%2 {p}%20x {p}%3F {p}%23 {p}%2F {p}%252e {p}? {p}?? \
    {p}?a=%00/../ {p}é {p}%C3%A9 {p}+ {p}.php {p}_x /%61dmin /%61dmin%zz /%2561dmin /ADMIN /Admin/x /admin%2Fusers \
    /adminx /ap%69/items /api /api//items /%61pp/page /appx /app//x /%6Cogin /login/ /LOGIN /a.php/b /a.ph%70 /a.PHP \
    /old//x /old/\\x /.hidden /.well-known/ /.well-known/acme-challenge/ /.well-known/acme-challenge/unknown";
const IDENTITY_HEADERS: &str = "X-Forwarded-For X-Forwarded-For X-Forwarded-Host X-Forwarded-Proto X-Forwarded-Port \
    X-Forwarded-User X-Forwarded-Email X-Forwarded-Groups X-Forwarded-Preferred-Username X-Forwarded-Prefix \
    X-Forwarded-Server X-Forwarded- Forwarded Forwarded X-SSL-Client-CN X-SSL-Client-DN X-SSL-Client-Verify Remote-User \
    Remote-Groups X-Authentik-Username X-Auth-Request-Email X-Real-IP X-Environment X-Client-Cert X-Sent-Host \
    HTTP2-Settings X-Unrelated";
const FORWARDED_ADDRESSES: &str = "203.0.113.7 203.0.113.7 192.0.2.10 192.0.2.61 198.51.100.1 198.51.100.2 192.0.2.60 \
    2001:db8:f::7 [2001:db8:f::7]:443 ::ffff:203.0.113.7 203.0.113.7:80 unknown \"";
const CONNECTION_OPTIONS: &str = "close keep-alive upgrade Upgrade keep-alive,Upgrade X-Forwarded-For forwarded \
    keep-alive,x-forwarded-proto Remote-User X-SSL-Client-CN X-Auth-Request-Email X-Client-Cert X-Real-IP TE HTTP2-Settings";
const UPGRADES: &str =
    "websocket websocket WebSocket h2c H2C h2 HTTP/2.0 TLS/1.2 websocket,h2c h2c,websocket other";

type Oddity = fn(&mut StdRng, &mut Request, &str);

/// Each kind of oddity with its weight.
const ODDITIES: [(Oddity, u32); 13] = [
    (replace_host, 8),
    (change_host_headers, 2),
    (replace_target, 4),
    (replace_path, 7),
    (lengthen_target, 1),
    (change_method, 2),
    (forge_identity, 10),
    (|rng, request, _| add_forwarded_for(rng, request), 1),
    (|rng, request, _| request.set_header("Connection", choose_word(rng, CONNECTION_OPTIONS)), 3),
    (request_upgrade, 3),
    (add_large_header, 2),
    (add_many_headers, 1),
    (add_body, 2),
];

/// Applies one oddity. `host` is the configured host that the ordinary request had.
pub fn add_oddity(rng: &mut StdRng, request: &mut Request, host: &str) {
    let (oddity, _) = ODDITIES.choose_weighted(rng, |(_, weight)| *weight).unwrap();
    oddity(rng, request, host);
}

/// Adds the headers of a chain of proxies.
pub fn add_forwarded_for(rng: &mut StdRng, request: &mut Request) {
    for _ in 0..*[1, 1, 1, 2].choose(rng).unwrap() {
        let length = *[1, 1, 2, 3, 6].choose(rng).unwrap();
        let chain: Vec<&str> = (0..length).map(|_| choose_word(rng, FORWARDED_ADDRESSES)).collect();
        request.add_header("X-Forwarded-For", &chain.join(", "));
    }
    for (name, values) in [("X-Forwarded-Proto", "https http a\"b"), ("X-Forwarded-Port", "443 8443 x")] {
        if rng.random_bool(0.4) {
            request.add_header(name, choose_word(rng, values));
        }
    }
}

fn fill_template(template: &str, request: &Request, host: &str) -> String {
    let with_host = template.replace("{h}", host).replace("{H}", &host.to_uppercase());
    with_host.replace("{p}", &request.target)
}

/// Returns a number that is at most `distance` away from `limit`.
pub fn near(rng: &mut StdRng, limit: usize, distance: usize) -> usize {
    rng.random_range(limit - distance..=limit + distance)
}

fn replace_host(rng: &mut StdRng, request: &mut Request, host: &str) {
    let value = fill_template(choose_word(rng, HOSTS), request, host);
    request.set_header("Host", &value);
}

fn change_host_headers(rng: &mut StdRng, request: &mut Request, host: &str) {
    let length = near(rng, AUTHORITY_BYTES_LIMIT, 1);
    match rng.random_range(0..8) {
        0 => request.remove_header("Host"),
        1 => request.set_header("Host", ""),
        2 => request.add_header("Host", host),
        3 => request.add_header("host", "other.example.com"),
        4 => request.set_header("Host", &format!("{host} x")),
        5 => request.set_header("Host", &format!("{:a>length$}", ".example.com")),
        6 => request.set_header("Host", &format!("{:0<length$}", format!("{host}:"))),
        _ => request.keeps_host_header = true,
    }
}

fn replace_target(rng: &mut StdRng, request: &mut Request, host: &str) {
    request.target = fill_template(choose_word(rng, TARGETS), request, host);
}

fn replace_path(rng: &mut StdRng, request: &mut Request, host: &str) {
    request.target = fill_template(choose_word(rng, PATHS), request, host);
}

fn lengthen_target(rng: &mut StdRng, request: &mut Request, _: &str) {
    let start = choose_word(rng, "/ /admin/ /api/ /search?q=");
    let filler = choose_word(rng, "a a / ! %41");
    let lengths =
        [near(rng, PATH_BYTES_LIMIT, 1), near(rng, PATH_BYTES_LIMIT, 1), rng.random_range(200..25_000)];
    let length = lengths.choose(rng).unwrap() - start.len();
    request.target = start.to_owned() + &filler.repeat(length / filler.len());
}

fn change_method(rng: &mut StdRng, request: &mut Request, host: &str) {
    request.method =
        choose_word(rng, "CONNECT CONNECT CONNECT OPTIONS OPTIONS PUT DELETE TRACE PROPFIND get").to_owned();
    let targets = match request.method.as_str() {
        "CONNECT" => "{h}:443 {h}:443 {H}.:80 {h} other.example.com:443 [::1]:443 {p}",
        "OPTIONS" => "* {p}",
        _ => "{p}",
    };
    request.target = fill_template(choose_word(rng, targets), request, host);
    if request.method == "CONNECT" && rng.random_bool(0.7) {
        request.set_header("Host", &request.target.clone());
    }
}

fn forge_identity(rng: &mut StdRng, request: &mut Request, _: &str) {
    let underscore_chance = *[0.0, 0.0, 0.5, 1.0].choose(rng).unwrap();
    let upper_case_chance = *[0.0, 0.5].choose(rng).unwrap();
    let name = choose_word(rng, IDENTITY_HEADERS);
    let respell = |letter: char| match letter {
        '-' if rng.random_bool(underscore_chance) => '_',
        _ if rng.random_bool(upper_case_chance) => letter.to_ascii_uppercase(),
        _ => letter,
    };
    let name: String = name.chars().map(respell).collect();
    for _ in 0..*[1, 1, 1, 2].choose(rng).unwrap() {
        let value = *["forged", "203.0.113.7", "https", "for=203.0.113.7", ""].choose(rng).unwrap();
        let position = rng.random_range(0..=request.headers.len());
        request.headers.insert(position, (name.clone(), value.to_owned()));
    }
}

fn request_upgrade(rng: &mut StdRng, request: &mut Request, _: &str) {
    request.add_header("Upgrade", choose_word(rng, UPGRADES));
    if rng.random_bool(0.8) {
        request
            .set_header("Connection", choose_word(rng, "Upgrade keep-alive,upgrade Upgrade,HTTP2-Settings"));
    }
    request.set_header("Sec-WebSocket-Key", "a29tYWludS10ZXN0LWtleQ==");
    if rng.random_bool(0.3) {
        request.add_header("HTTP2-Settings", "AAMAAABk");
    }
}

fn add_large_header(rng: &mut StdRng, request: &mut Request, _: &str) {
    let lengths = [near(rng, HEADER_BYTES_LIMIT - 300, 400), rng.random_range(1000..34_000)];
    let length = *lengths.choose(rng).unwrap();
    // A long name matters to rules that read the list of all names.
    let name = if rng.random_bool(0.2) { "n".repeat(250) } else { "X-Large".to_owned() };
    request.headers.insert(0, (name, "v".repeat(length)));
}

fn add_many_headers(rng: &mut StdRng, request: &mut Request, _: &str) {
    let counts = [near(rng, HEADER_COUNT_LIMIT - 4, 8), rng.random_range(90..250)];
    let width = *[1, 70].choose(rng).unwrap();
    for number in request.headers.len()..*counts.choose(rng).unwrap() {
        request.headers.insert(0, (format!("X-{number:0width$}"), "v".to_owned()));
    }
}

fn add_body(rng: &mut StdRng, request: &mut Request, _: &str) {
    request.method = choose_word(rng, "POST PUT GET").to_owned();
    // The limit of `max_body_bytes` counts only those chunks that arrive together with the headers.
    request.is_chunked = rng.random_bool(0.3);
    let lengths = [near(rng, 1000, 1), near(rng, HEADER_BYTES_LIMIT, 1000), rng.random_range(1..60_000)];
    request.body_length =
        if request.is_chunked { rng.random_range(1..900) } else { *lengths.choose(rng).unwrap() };
}
