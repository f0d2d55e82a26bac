//! The clients. They send the scheduled visits and record what happens.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncWriteExt, BufReader};
use tokio::net::TcpSocket;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::clock::{Clock, sleep_ms};
use crate::judge::{Exchange, Outcome};
use crate::message::{BACKEND_HEADER, Head, ID_HEADER, STATUS_HEADER, Stream, WORK_HEADER};
use crate::model::Site;
use crate::model::schedule::{BANNED_USER, Method, Request, UNCOUNTED_ID, Visit};
use crate::network::{SERVICE_PORT, VIP};

/// How long a client waits for a connection or a response, beyond the time that its page takes. It is
/// longer than any pause of a backend plus one connection timeout of a proxy.
const PATIENCE: Duration = Duration::from_secs(10);
/// The banned client gives up after its third SYN, so that it does not prolong the run.
const BANNED_PATIENCE: Duration = Duration::from_millis(3500);
/// A slow upload has this many parts, which keeps its pauses below the shortest `response_ms`.
const UPLOAD_PARTS: u64 = 8;
/// A part of a body needs two packets.
const BODY_PART: [u8; 2000] = [b'x'; 2000];
/// The key is the example of RFC 6455.
const WEBSOCKET_HEADERS: &str = "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
    sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n";

#[derive(Clone, Debug)]
pub struct User {
    pub address: IpAddr,
    /// The balancer's cookie, as `name=value`.
    pub cookie: Option<String>,
    /// The backend that holds the user's session, if the user has one.
    pub session: Option<usize>,
}

pub struct Response {
    pub status: Option<u16>,
    /// The backend that ran the page.
    pub backend: Option<usize>,
    pub cookie: Option<String>,
    closes_connection: bool,
}

/// Sends all visits of `site`, and returns the exchanges of all users except the banned one.
pub async fn send_traffic(site: Site, users: Vec<User>, clock: Clock) -> Vec<Exchange> {
    let users: Vec<_> = users.into_iter().map(|user| Arc::new(Mutex::new(user))).collect();
    let mut visits = JoinSet::new();
    for visit in site.visits() {
        clock.sleep_until(visit.start_ms).await;
        let (user, clock, has_greeting) = (users[visit.user].clone(), clock.clone(), site.has_greeting());
        visits.spawn(async move {
            let exchanges = send_visit(&visit, &user, has_greeting, &clock);
            if visit.user == BANNED_USER {
                let _ = timeout(BANNED_PATIENCE, exchanges).await;
                return Vec::new();
            }
            exchanges.await
        });
    }
    visits.join_all().await.concat()
}

/// Sends the requests of a visit until one gets no response.
async fn send_visit(visit: &Visit, user: &Mutex<User>, has_greeting: bool, clock: &Clock) -> Vec<Exchange> {
    let address = user.lock().unwrap().address;
    let is_long_lived = visit.requests[0].method == Method::Upgrade;
    let mut connection = None;
    let mut exchanges = Vec::new();
    for request in &visit.requests {
        let started = Instant::now();
        let mut sender = user.lock().unwrap().clone();
        let upload_ms = if let Method::Post { upload_ms } = request.method { upload_ms } else { 0 };
        let own_time = Duration::from_millis(request.pause_ms + upload_ms);
        let attempt = async {
            let reconnect = async || {
                connect(address, SERVICE_PORT, has_greeting).await.map_err(|_| Outcome::NoConnection)
            };
            let is_reused = connection.is_some();
            let stream = match &mut connection {
                Some(stream) => stream,
                none => {
                    let stream = reconnect().await?;
                    none.insert(stream)
                }
            };
            sleep_ms(request.pause_ms).await;
            sender = user.lock().unwrap().clone();
            let mut request = *request;
            // Like a browser, the client replaces a keep-alive connection that the server has closed,
            // even if it learns that only from the missing response.
            if is_long_lived || is_open(stream) {
                let result = send_request(stream, &request, sender.cookie.as_deref()).await;
                if result.is_ok() || is_long_lived || !is_reused {
                    return result.map_err(|_| Outcome::BrokenConnection);
                }
                request.id = UNCOUNTED_ID;
            }
            *stream = reconnect().await?;
            send_request(stream, &request, sender.cookie.as_deref())
                .await
                .map_err(|_| Outcome::BrokenConnection)
        };
        let limit = PATIENCE + own_time + Duration::from_millis(request.work_ms);
        let result = timeout(limit, attempt).await.unwrap_or(Err(Outcome::Timeout));
        let outcome = result.map_or_else(
            |failure| failure,
            |response| {
                if response.closes_connection {
                    connection = None;
                }
                accept_response(response, request, &sender, &mut user.lock().unwrap())
            },
        );
        exchanges.push(Exchange {
            outcome,
            visit_start_ms: visit.start_ms,
            wait_ms: started.elapsed().saturating_sub(own_time).as_millis() as u64,
            end_ms: clock.now_ms().unwrap_or(0),
        });
        let has_failed = !matches!(outcome, Outcome::Served { .. });
        if !outcome.is_response() || (is_long_lived && has_failed) {
            break;
        }
    }
    exchanges
}

/// Updates `user`, who was in the state `sender` when the request left. A user whose session is on
/// another backend logs in again.
fn accept_response(response: Response, request: &Request, sender: &User, user: &mut User) -> Outcome {
    if user.cookie.is_some() && response.cookie.is_some() {
        user.cookie = response.cookie;
    }
    let Some(backend) = response.backend.filter(|_| response.status == Some(request.status)) else {
        return Outcome::ErrorStatus(response.status.unwrap_or(0));
    };
    let has_lost_session = sender.session.is_some_and(|session| session != backend);
    if has_lost_session {
        user.session = Some(backend);
    }
    Outcome::Served { backend, has_lost_session }
}

/// Connects to the VIP. The calling thread must be in the clients' namespace.
pub async fn connect(address: IpAddr, port: u16, has_greeting: bool) -> io::Result<Stream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(SocketAddr::new(address, 0))?;
    let stream = socket.connect(SocketAddr::new(VIP, port)).await?;
    stream.set_nodelay(true)?;
    let mut stream = BufReader::new(stream);
    if has_greeting {
        Head::read(&mut stream).await?;
    }
    Ok(stream)
}

fn is_open(stream: &Stream) -> bool {
    stream.get_ref().try_read(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

pub async fn send_request(
    stream: &mut Stream,
    request: &Request,
    cookie: Option<&str>,
) -> io::Result<Response> {
    let Request { id, work_ms, status, .. } = request;
    let (method, parts, upload_ms, extra_headers) = match request.method {
        Method::Get => ("GET", 0, 0, String::new()),
        Method::Upgrade => ("GET", 0, 0, WEBSOCKET_HEADERS.to_owned()),
        Method::Post { upload_ms } => {
            let parts = if upload_ms == 0 { 1 } else { UPLOAD_PARTS };
            ("POST", parts, upload_ms, format!("content-length: {}\r\n", parts as usize * BODY_PART.len()))
        }
    };
    let cookie = cookie.map_or_else(String::new, |cookie| format!("cookie: {cookie}\r\n"));
    let head = format!(
        "{method} /page HTTP/1.1\r\nhost: site.test\r\n{ID_HEADER}: {id}\r\n{WORK_HEADER}: {work_ms}\r\n\
         {STATUS_HEADER}: {status}\r\n{cookie}{extra_headers}\r\n"
    );
    stream.write_all(head.as_bytes()).await?;
    for _ in 0..parts {
        sleep_ms(upload_ms / parts).await;
        // An error response can end the upload early. Reading then finds it, or reports the failure.
        if stream.write_all(&BODY_PART).await.is_err() {
            break;
        }
    }
    let head = Head::read(stream).await?;
    head.skip_body(stream).await?;
    Ok(Response {
        status: head.status(),
        backend: head.header(BACKEND_HEADER),
        cookie: head
            .header::<String>("set-cookie")
            .and_then(|line| line.split(';').next().map(str::to_owned)),
        closes_connection: head.header::<String>("connection").is_some_and(|value| value == "close"),
    })
}
