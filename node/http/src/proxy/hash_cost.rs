//! Estimates the time that HAProxy spends on password hashes. At each start, HAProxy computes every
//! configured hash once, one after the other.

use std::time::Duration;

use super::model::HaproxyConfigModel;

/// Maximum estimated time for computing all password hashes of a configuration. Every reload spends
/// that time again.
pub const MAX_TOTAL_PASSWORD_HASHING_TIME: Duration = Duration::from_secs(120);

/// Returns the estimated time that HAProxy needs to compute all password hashes. The estimate does
/// not depend on the machine, so all nodes accept the same configurations.
pub fn total_hash_time(model: &HaproxyConfigModel) -> Duration {
    model
        .pools
        .iter()
        .flat_map(|pool| &pool.proxy_settings.users)
        .map(|login| estimate_hash_time(login.hash()))
        .sum()
}

fn estimate_hash_time(hash: &str) -> Duration {
    let mut fields = hash.split('$').skip(1);
    let (scheme, parameter) = (fields.next().unwrap_or_default(), fields.next().unwrap_or_default());
    match scheme {
        "1" => Duration::from_micros(200),
        "5" | "6" => {
            let rounds = parameter.strip_prefix("rounds=").and_then(|rounds| rounds.parse().ok());
            Duration::from_nanos(360) * rounds.unwrap_or(5000)
        }
        "2a" | "2b" | "2y" => {
            let cost: u32 = parameter.parse().unwrap_or(10);
            Duration::from_millis(65) * (1 << cost.min(31)) / (1 << 10)
        }
        // Assume the most expensive yescrypt hash that validation accepts.
        _ => Duration::from_millis(20),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_follows_the_cost_parameter() {
        let hashes = ["$2b$10$x", "$2y$05$x", "$6$salt$x", "$5$rounds=50000$salt$x", "$y$j9T$salt$x"];
        assert_eq!(hashes.map(|hash| estimate_hash_time(hash).as_millis()), [65, 2, 1, 18, 20]);
    }
}
