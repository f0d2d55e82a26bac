//! The reasons why a client is not served.

crate::words! {
    /// The kind of a client's failure.
    FailureReason, "failure reason" {
        /// `allow`, `deny` or another access rule rejected the client.
        Denied = "denied",
        /// The client exceeded `client_rate`.
        RateLimited = "rate_limited",
        /// No service has the host and path of the request.
        NoService = "no_service",
        /// The request or the PROXY header is invalid.
        BadRequest = "bad_request",
        /// The TLS handshake with the client failed.
        ClientTls = "client_tls",
        /// The client closed its connection while it waited.
        ClientGaveUp = "client_gave_up",
        /// The client stopped sending or receiving, or a connection was idle for too long.
        ClientTimeout = "client_timeout",
        /// No backend is available.
        NoBackend = "no_backend",
        /// The client waited in the queue for `queue_ms`.
        QueueTimeout = "queue_timeout",
        /// The balancer has run out of flow table entries, ports or memory.
        NoCapacity = "no_capacity",
        /// The backend refused the connection.
        Refused = "refused",
        /// The balancer has no route to the backend, or got an ICMP error.
        Unreachable = "unreachable",
        /// The backend did not answer the connection attempt.
        ConnectTimeout = "connect_timeout",
        /// The TLS handshake with the backend failed.
        BackendTls = "backend_tls",
        /// The backend did not respond in time.
        ResponseTimeout = "response_timeout",
        /// The backend closed the connection early, or sent an invalid response.
        BadResponse = "bad_response",
        /// The response has a status from 500 to 599.
        ServerError = "server_error",
        /// The connection was closed because its backend went down, or was disabled or removed.
        BackendDown = "backend_down",
    }
}

impl FailureReason {
    /// Returns whether the balancer or a backend is at fault, rather than the client.
    pub fn is_fault_of_service(self) -> bool {
        use FailureReason::{
            BadRequest, ClientGaveUp, ClientTimeout, ClientTls, Denied, NoService, RateLimited,
        };
        !matches!(
            self,
            Denied | RateLimited | NoService | BadRequest | ClientTls | ClientGaveUp | ClientTimeout
        )
    }

    /// Returns a clause that describes the failure.
    pub fn description(self) -> &'static str {
        match self {
            FailureReason::Denied => "an access rule rejects the client",
            FailureReason::RateLimited => "the client exceeds a limit",
            FailureReason::NoService => "no service has this host and path",
            FailureReason::BadRequest => "the request is invalid",
            FailureReason::ClientTls => "the TLS handshake with the client fails",
            FailureReason::ClientGaveUp => "the client gives up waiting",
            FailureReason::ClientTimeout => "the connection is inactive for too long",
            FailureReason::NoBackend => "no backend is available",
            FailureReason::QueueTimeout => "the wait in the proxy's queue times out",
            FailureReason::NoCapacity => "the balancer has no flow table entry, port or memory left",
            FailureReason::Refused => "the backend refuses the connection",
            FailureReason::Unreachable => "the backend is unreachable",
            FailureReason::ConnectTimeout => "the backend does not answer the connection attempt",
            FailureReason::BackendTls => "the TLS handshake with the backend fails",
            FailureReason::ResponseTimeout => "the backend does not respond in time",
            FailureReason::BadResponse => "the backend sends no valid response",
            FailureReason::ServerError => "the response is a server error",
            FailureReason::BackendDown => "the backend has been taken out of service",
        }
    }
}
