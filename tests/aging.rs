//! The effects of age, with a fake clock. See `docs/design/aging.md`.

#![allow(clippy::unwrap_used)] // test helpers may unwrap

use aikv::testing::{TestServer, config_with};

const DAY_MS: u64 = 86_400_000;

fn run_cron_after(server: &mut TestServer, ms: u64) {
    server.advance_ms(ms);
    server.begin_iteration();
    server.run_cron();
}

#[test]
fn idle_keys_never_look_fresh_under_the_hits_policy() {
    let mut server = TestServer::new(config_with(&[("maxmemory-policy", "allkeys-hits"), ("save", "")]));
    let client = server.connect();
    server.request(client, "SELECT 9\r\nEVAL \"for i=1,2500 do redis.call('SET',i,1) end\" 0");
    let least_idle_days = "EVAL \"local s=1e9 for i=1,2500 do \
        s=math.min(s,redis.call('OBJECT','IDLETIME',i)) end return s/86400\" 0";
    for day in 1..30 {
        for _ in 0..24 {
            run_cron_after(&mut server, DAY_MS / 24);
        }
        let days: u64 = server.request(client, least_idle_days)[1..].trim().parse().unwrap();
        assert!((day.min(6)..=day).contains(&days), "{days} idle days on day {day}");
    }
}
