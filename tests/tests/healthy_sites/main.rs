//! `make suite NAME=healthy-sites`: on a site that is awkward but healthy, Komainu must not be worse than a balancer
//! without automation. `docs/internals/healthy-sites.md` describes the method.
//!
//! - [`model`] describes a site and its traffic, and draws both from a seed.
//! - [`network`], [`wire`], [`backend`], [`firewall`], [`placement`] and [`client`] make the site real.
//! - [`komainu`] and [`plain`] are the two kinds of balancer.
//! - [`run`] sends the traffic through both, [`judge`] compares them, and [`survey`] handles many sites.
//! - [`verified_return`] returns a backend to such a site with `backend enable --verify`.
//! - [`readme_site`] puts the README's file and real nginx backends through fixed events.
//! - [`lasting_faults`] is a second family of sites, whose faults do not heal.
//! - [`bad_links`] is a third family, whose clients are behind a link that loses and repeats packets.
//! - [`site_life`] is a fourth family, in which one pair goes through many everyday actions.

// A failed setup step should fail the test, so helpers may call `unwrap`.
#![allow(clippy::unwrap_used)]

mod backend;
mod bad_links;
mod client;
mod clock;
mod firewall;
mod judge;
mod komainu;
mod lasting_faults;
mod message;
mod model;
mod network;
mod placement;
mod plain;
mod readme_site;
mod run;
mod site_life;
mod survey;
mod verified_return;
mod wire;

use std::collections::BTreeSet;
use std::str::FromStr;

// The model takes the generator from here, because the tests of `node/diagnosis` include the model too.
use komainu_tests::kit::Rng;

use self::model::Site;
use self::readme_site::Event;
use self::survey::Survey;

/// CI runs these sites, whose quirks release 0.8.0 or 0.9.0 turns into harm. A change to the generator can
/// give a seed another site, so choose them again after such a change.
const CI_SEEDS: [u64; 6] = [
    24,  // http: long polls that outlast `response_ms`
    56,  // http: sticky users, and backends that close idle keep-alive connections
    106, // tcp: a graceful stop with open sessions
    630, // nat: a paused backend with an HTTP check
    128, // nat-transparent: brief outages, and connections that are idle beyond `tcp_idle_ms`
    89,  // dsr: one backend bans one client
];
/// This many sites have every quirk in every mode.
const DEFAULT_SITE_COUNT: u64 = 200;

/// Returns the value of an environment variable, unless it is missing or empty.
fn text_from_env(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|text| !text.is_empty())
}

fn parse_number<T: FromStr>(name: &str, text: &str) -> T {
    text.trim().parse().unwrap_or_else(|_| panic!("invalid {name} \"{text}\": expected a whole number"))
}

fn number_from_env<T: FromStr>(name: &str, default: T) -> T {
    text_from_env(name).map_or(default, |text| parse_number(name, &text))
}

fn seeds_from_env(default_count: u64) -> Vec<u64> {
    if let Some(list) = text_from_env("KOMAINU_SITES_SEEDS") {
        return list.split(',').map(|seed| parse_number("KOMAINU_SITES_SEEDS", seed)).collect();
    }
    let first = number_from_env("KOMAINU_SITES_FIRST_SEED", 1);
    (first..first + number_from_env("KOMAINU_SITES_COUNT", default_count)).collect()
}

fn survey_from_env(defaults: Survey) -> Survey {
    Survey {
        sites_at_a_time: number_from_env("KOMAINU_SITES_JOBS", defaults.sites_at_a_time).max(1),
        repeats: number_from_env("KOMAINU_SITES_REPEATS", defaults.repeats),
        service_toml: text_from_env("KOMAINU_SITES_SERVICE_TOML").unwrap_or_default(),
        is_verbose: defaults.is_verbose || text_from_env("KOMAINU_SITES_SEEDS").is_some(),
    }
}

fn sites_from_seeds<S>(seeds: &[u64], draw: fn(u64) -> S) -> Vec<(String, S)> {
    seeds.iter().map(|seed| (format!("seed {seed}"), draw(*seed))).collect()
}

/// The sequence of a seed is that of its predecessor, shifted by one number. That must cost no variety.
#[test]
fn consecutive_seeds_give_as_many_different_sites_as_distant_seeds() {
    // Seeds at a multiple of this distance agree in all that the seed itself selects.
    const DISTANCE: u64 = 120 * lasting_faults::SEED_CYCLE;
    let generators: [fn(u64) -> String; 2] = [
        |seed| format!("{:?}", lasting_faults::draw_site(seed)),
        |seed| bad_links::Site { seed: 0, ..bad_links::Site::draw(seed) }.to_string(),
    ];
    for draw in generators {
        let count = |step: u64| (1..=1000).map(|n| draw(n * step)).collect::<BTreeSet<_>>().len();
        let (consecutive, distant) = (count(1), count(DISTANCE + 1));
        println!("{consecutive} different sites from consecutive seeds, and {distant} from distant ones");
        assert!(consecutive * 100 >= distant * 95);
    }
}

#[test]
fn komainu_does_no_harm_to_selected_sites() {
    Survey::default().assert_no_harm(&sites_from_seeds(&CI_SEEDS, Site::for_survey));
}

#[test]
fn connections_survive_selected_bad_links() {
    bad_links::assert_no_worse(
        &Survey::default(),
        &sites_from_seeds(&bad_links::CI_SEEDS, bad_links::Site::draw),
    );
}

#[test]
fn selected_life_passes_both_judges() {
    site_life::assert_all_pass(
        &Survey::default(),
        &sites_from_seeds(&[site_life::CI_SEED], site_life::Plan::draw),
    );
}

#[test]
#[ignore = "long"]
fn generated_lives_pass_both_judges() {
    let plans = sites_from_seeds(&seeds_from_env(site_life::DEFAULT_SITE_COUNT), site_life::Plan::draw);
    site_life::assert_all_pass(&survey_from_env(site_life::default_survey()), &plans);
}

#[test]
#[ignore = "long"]
fn connections_survive_generated_bad_links() {
    let sites = sites_from_seeds(&seeds_from_env(DEFAULT_SITE_COUNT), bad_links::Site::draw);
    bad_links::assert_no_worse(&survey_from_env(Survey::default()), &sites);
}

#[test]
#[ignore = "long"]
fn komainu_does_no_harm_to_generated_sites() {
    let sites = sites_from_seeds(&seeds_from_env(DEFAULT_SITE_COUNT), Site::for_survey);
    survey_from_env(Survey::default()).assert_no_harm(&sites);
}

#[test]
#[ignore = "long"]
fn returning_backends_of_healthy_sites_pass_their_verification() {
    let sites = sites_from_seeds(&seeds_from_env(verified_return::DEFAULT_SITE_COUNT), Site::for_survey);
    // A single false alarm stops a deployment, so a site gets no second attempt.
    let survey = survey_from_env(Survey { repeats: 0, is_verbose: true, ..Survey::default() });
    survey.assert_all_pass(&sites, |site| verified_return::attempt(site, &survey.service_toml));
}

#[test]
#[ignore = "long"]
fn clients_are_served_again_during_lasting_faults() {
    let sites = sites_from_seeds(&seeds_from_env(lasting_faults::SEED_CYCLE), lasting_faults::draw_site);
    let survey = survey_from_env(lasting_faults::default_survey());
    let is_full = number_from_env("KOMAINU_SITES_FULL", 0) != 0;
    survey.assert_all_pass(&sites, |site| lasting_faults::attempt(site, &survey.service_toml, is_full));
}

#[test]
#[ignore = "long"]
fn readme_site_fares_no_worse_than_with_haproxy_or_the_previous_release() {
    let events = match text_from_env("KOMAINU_SITES_EVENTS") {
        Some(list) => list.split(',').map(Event::from_name).collect(),
        None => Event::ALL.to_vec(),
    };
    readme_site::assert_no_worse(
        &events,
        number_from_env("KOMAINU_SITES_REPEATS", Survey::default().repeats),
    );
}
