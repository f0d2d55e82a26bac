//! Thirty users with sticky sessions, who together open ten HTTPS connections a second over IPv4 and IPv6.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use komainu_tests::https::tls_config_with_ca;
use komainu_tests::kit::{Client, Message, Request};
use komainu_tests::{TestBed, vip};
use rustls::ClientConfig;

use super::ONE_ROUND;

pub const HOST_NAME: &str = "shop.test";
pub const HEADER_OF_OLD_BALANCER: &str = "x-old-balancer";
const USER_COUNT: u32 = 30;
const INTERVAL: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(2);
/// A user waits this long for another one's connection to end. It is short, so that an outage still fails many users.
const MAX_WAIT_FOR_TURN_MS: u32 = 300;

/// What the users have seen since the previous step.
#[derive(Debug, Default)]
struct Tally {
    failures: Vec<String>,
    moved_users: usize,
    /// For each response, whether Komainu has served it.
    is_from_komainu: Vec<bool>,
}

pub struct Users {
    tally: Arc<Mutex<Tally>>,
    is_stopped: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Users {
    pub fn start(bed: &TestBed, ca_file: &Path) -> Users {
        let (tally, is_stopped) = (Arc::<Mutex<Tally>>::default(), Arc::<AtomicBool>::default());
        let tls = tls_config_with_ca(ca_file);
        let turn = Arc::<Mutex<()>>::default();
        let start_user = |number: u32| {
            let turn = Arc::clone(&turn);
            let (tally, is_stopped, tls) = (Arc::clone(&tally), Arc::clone(&is_stopped), Arc::clone(&tls));
            bed.client().spawn_thread("user", move || {
                let mut user = User {
                    address: SocketAddr::new(vip(number as usize % 2), 443),
                    cookie: None,
                    backend: None,
                };
                thread::sleep(INTERVAL * number);
                while !is_stopped.load(Ordering::Relaxed) {
                    let own_turn = wait_for_turn(&turn);
                    let result = user.request(&tls);
                    drop(own_turn);
                    user.record(result, &mut tally.lock().unwrap());
                    thread::sleep(INTERVAL * USER_COUNT);
                }
            })
        };
        let threads = (0..USER_COUNT).map(start_user).collect();
        Users { tally, is_stopped, threads }
    }

    /// Lets every user come once more, and checks what they have seen since the previous step. `is_komainu` says who
    /// must have served that last round.
    pub fn assert_step(&self, step: &str, max_failures: usize, is_komainu: Option<bool>) {
        thread::sleep(ONE_ROUND);
        let Tally { failures, moved_users, is_from_komainu } =
            std::mem::take(&mut *self.tally.lock().unwrap());
        let by_komainu = is_from_komainu.iter().filter(|is_komainu| **is_komainu).count();
        let by_old = is_from_komainu.len() - by_komainu;
        println!(
            "{step}: {} failed, {moved_users} moved, {by_komainu} from Komainu, {by_old} from the old pair",
            failures.len()
        );
        failures.iter().take(1).for_each(|failure| println!("  {failure}"));
        assert!(
            failures.len() <= max_failures && moved_users == 0,
            "{step}: {moved_users} moved, {failures:?}"
        );
        let last_round = &is_from_komainu[is_from_komainu.len() - 20..];
        assert!(last_round.iter().all(|seen| *seen == is_komainu.unwrap_or(false)), "{step}: {last_round:?}");
    }
}

impl Drop for Users {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
        if thread::panicking() {
            println!("the users have seen since the previous step: {:?}", self.tally.lock());
        }
    }
}

/// A move closes every open connection. The steps allow one failure, so the users connect one after another.
fn wait_for_turn(turn: &Mutex<()>) -> Option<MutexGuard<'_, ()>> {
    (0..MAX_WAIT_FOR_TURN_MS)
        .find_map(|_| turn.try_lock().inspect_err(|_| thread::sleep(Duration::from_millis(1))).ok())
}

struct User {
    address: SocketAddr,
    cookie: Option<String>,
    backend: Option<String>,
}

impl User {
    /// Returns the response if its status is 200.
    fn request(&self, tls: &Arc<ClientConfig>) -> io::Result<Message> {
        let mut connection = Client::new(self.address).timeout(TIMEOUT).tls(tls, HOST_NAME).connect()?;
        let mut request = Request::get("/").host(HOST_NAME);
        if let Some(cookie) = &self.cookie {
            request = request.header(&format!("Cookie: {cookie}"));
        }
        let response = request.send_on(&mut connection)?;
        if response.status() == 200 { Ok(response) } else { Err(io::Error::other(response.head)) }
    }

    fn record(&mut self, result: io::Result<Message>, tally: &mut Tally) {
        let response = match result {
            Ok(response) => response,
            Err(error) => return tally.failures.push(format!("{}: {error}", self.address)),
        };
        if let Some(cookie) = response.cookie() {
            self.cookie = Some(cookie.to_owned());
        }
        let backend = response.header("x-backend").map(str::to_owned);
        tally.moved_users += usize::from(self.backend.is_some() && self.backend != backend);
        self.backend = backend;
        tally.is_from_komainu.push(response.header(HEADER_OF_OLD_BALANCER).is_none());
    }
}
