//! An HTTPS client with keep-alive connections, for testing whether they survive a change of owner.

use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use komainu_lab::Host;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::traffic::pattern;
use rustls::ClientConfig;

use crate::http_service::CA_FILE;
use crate::kit::{Client, Connection, Message, Request, tls};
use crate::{GROUP_NAME, RESPONSE_TIMEOUT, TestBed, vip};

/// Size in bytes of each response on a long-lived connection.
const RESPONSE_LENGTH: u64 = 1000;
/// A download size so large that no test runs long enough to complete it.
const ENDLESS_DOWNLOAD_LENGTH: u64 = 1 << 40;
/// Pause between two chunks of a download, which leaves CPU time for other threads.
const DOWNLOAD_CHUNK_PAUSE: Duration = Duration::from_millis(2);

/// Returns a TLS client configuration that trusts only the CA certificate in the file `ca`.
pub fn tls_config_with_ca(ca: &Path) -> Arc<ClientConfig> {
    tls::trusting(&std::fs::read_to_string(ca).unwrap())
}

/// A keep-alive HTTPS connection.
pub struct HttpsConnection {
    connection: Connection,
    host: String,
}

impl HttpsConnection {
    /// Connects to port 443 of the first VIP from the calling thread's namespace. `timeout` applies
    /// to each step separately.
    ///
    /// # Errors
    /// Fails if the connection is refused or times out.
    pub fn open(host: &str, config: &Arc<ClientConfig>, timeout: Duration) -> io::Result<HttpsConnection> {
        let connection = Client::new((vip(0), 443).into()).timeout(timeout).tls(config, host).connect()?;
        Ok(HttpsConnection { connection, host: host.to_owned() })
    }

    /// Requests `length` bytes of the test pattern and verifies each byte. `keep_going` receives
    /// the number of bytes read so far and can stop the download by returning `false`.
    ///
    /// # Errors
    /// Fails if the connection breaks or the response is not the expected one.
    pub fn get_and_verify(&mut self, length: u64, mut keep_going: impl FnMut(u64) -> bool) -> io::Result<()> {
        self.connection.send(&Request::get(&format!("/bytes/{length}")).host(&self.host).encode())?;
        let response = Message::read_head(&mut self.connection)?;
        let wrong = |what: String| Err(io::Error::new(io::ErrorKind::InvalidData, what));
        if response.status() != 200 {
            return wrong(response.head);
        }
        let mut buffer = vec![0; 64 << 10];
        let mut done = 0;
        while done < length && keep_going(done) {
            let new = self.connection.read(&mut buffer)?;
            if new == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if let Some(at) = pattern::find_mismatch(done, &buffer[..new]) {
                return wrong(format!("byte {at} does not match the test pattern"));
            }
            done += new as u64;
        }
        Ok(())
    }
}

/// A download that continues until it is stopped.
struct Download {
    bytes_received: Arc<AtomicU64>,
    stop_requested: Arc<AtomicBool>,
    thread: JoinHandle<io::Result<()>>,
}

impl Download {
    fn start(client: &Host, mut connection: HttpsConnection) -> Download {
        let (done, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let (count, ends) = (done.clone(), stop.clone());
        let thread = client.spawn_thread("download", move || {
            connection.get_and_verify(ENDLESS_DOWNLOAD_LENGTH, |done| {
                count.store(done, Ordering::Relaxed);
                std::thread::sleep(DOWNLOAD_CHUNK_PAUSE);
                !ends.load(Ordering::Relaxed)
            })
        });
        Download { bytes_received: done, stop_requested: stop, thread }
    }

    /// Waits until the download has made progress or has ended.
    fn wait_for_progress(&self) {
        let before = self.bytes_received.load(Ordering::Relaxed);
        wait_for("the download to make progress", CLUSTER_STATE_WAIT_TIMEOUT, || {
            match self.bytes_received.load(Ordering::Relaxed) {
                now if now > before || self.thread.is_finished() => Ok(()),
                now => Err(format!("{now} bytes")),
            }
        })
        .unwrap();
    }
}

/// Checks that `count` keep-alive connections to `host` and one running download survive two
/// switchovers. After each switchover, the function sends requests on all keep-alive connections
/// and then opens a few more. Returns a description of each failure.
pub fn check_connections_survive_switchovers(bed: &TestBed, host: &str, count: usize) -> Vec<String> {
    let config = tls_config_with_ca(&bed.cluster.lab.dir().join(CA_FILE));
    let open =
        || bed.client().run_in_namespace(|| HttpsConnection::open(host, &config, RESPONSE_TIMEOUT)).unwrap();
    let ask = |connection: &mut HttpsConnection| connection.get_and_verify(RESPONSE_LENGTH, |_| true);
    let opened = |_| {
        let mut connection = open();
        ask(&mut connection).unwrap();
        connection
    };
    let mut held: Vec<HttpsConnection> = (0..count).map(opened).collect();
    let download = Download::start(bed.client(), open());
    download.wait_for_progress();

    let (mut broken, mut owner) = (Vec::new(), bed.wait_for_owner());
    for _ in 0..2 {
        bed.cluster.cli_expect_success("wit", &["switchover", GROUP_NAME]).unwrap();
        owner = bed.wait_for_owner_other_than(&owner);
        for _ in 0..2 {
            broken.extend(held.iter_mut().filter_map(|held| ask(held).err()).map(|e| e.to_string()));
            std::thread::sleep(Duration::from_millis(300));
        }
        download.wait_for_progress();
        held.extend((0..count / 5).map(opened));
    }
    download.stop_requested.store(true, Ordering::Relaxed);
    broken.extend(download.thread.join().unwrap().err().map(|e| format!("the download failed: {e}")));
    broken
}

/// A client thread that repeats a request until it is stopped.
pub struct RequestRepeater {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Duration>,
}

impl RequestRepeater {
    /// Starts the thread. `ask` sends one request and returns whether it got a response.
    pub fn start(client: &Host, mut ask: impl FnMut() -> bool + Send + 'static) -> RequestRepeater {
        let stop = Arc::new(AtomicBool::new(false));
        let ends = stop.clone();
        let thread = client.spawn_thread("asking", move || {
            let (mut longest, mut answered) = (Duration::ZERO, Instant::now());
            while !ends.load(Ordering::Relaxed) {
                if ask() {
                    longest = longest.max(answered.elapsed());
                    answered = Instant::now();
                }
                std::thread::sleep(DOWNLOAD_CHUNK_PAUSE);
            }
            longest.max(answered.elapsed())
        });
        RequestRepeater { stop, thread }
    }

    /// Stops the thread and returns the longest time between two responses.
    pub fn stop(self) -> Duration {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}
