//! Runs the bootstrap simulator. `AIKV_SEED` is the first seed, and `AIKV_SEEDS` the number of seeds.

use super::{Coverage, FoundingRule, run};

fn env_or(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

#[test]
fn one_cluster_forms_under_all_faults() {
    let (first, count) =
        (env_or("AIKV_SEED", 1), env_or("AIKV_SEEDS", aikv_sys::util::rng::test_size(10, 40)));
    let mut coverage = Coverage::default();
    for seed in first..first + count {
        if let Err(error) = run(seed, FoundingRule::AllNodes, &mut coverage) {
            panic!("AIKV_SEED={seed}: {error}");
        }
    }
    println!("Bootstrap: {count} seeds from {first}: {coverage:?}");
    let Coverage { crashes, wipes, replaced_plans, admissions, lost_majorities } = coverage;
    assert!(
        count < 40 || [crashes, wipes, replaced_plans, admissions, lost_majorities].iter().all(|n| *n > 0)
    );
}

/// If a majority could create a cluster, one wiped disk would be enough to produce two clusters.
#[test]
fn founding_with_a_majority_creates_two_clusters() {
    let splits = |seed: &u64| {
        let mut coverage = Coverage::default();
        let result = run(*seed, FoundingRule::Majority, &mut coverage);
        result.is_err_and(|error| error.starts_with("two clusters")) && coverage.wipes <= 1
    };
    let seed = (1..=1000).find(splits).expect("a seed with two clusters");
    println!("A majority founds two clusters with AIKV_SEED={seed}");
}
