//! Scenarios: the enumerated pairs, the random ones, and their smaller variants.

use crate::actors::{self, Actor, OTHERS, READERS, Role, Stage, WRITERS};
use crate::command_table::CommandTable;
use crate::datasets::{DATA_TYPES, Dataset};
use crate::disturbances::{DISTURBANCES, Disturbance};
use crate::draw::Draw;
use crate::options::{Feature, Options, Topology};
use std::fmt;
use std::time::Duration;

#[derive(Clone)]
pub struct Scenario {
    pub dataset: Dataset,
    pub options: Options,
    pub actors: Vec<Actor>,
    pub disturbances: Vec<Disturbance>,
    /// The length of a phase, if this is a pair with the tag `pressure`.
    pub pressure_phase: Option<Duration>,
}

impl Scenario {
    /// Returns each reader with each writer on one server. Then returns each reader on a replica, where the
    /// other side is the replication stream.
    pub fn pairs(dataset: Dataset, commands: &CommandTable) -> Vec<Scenario> {
        let mut pairs = vec![];
        for (features, writers) in [(&[][..], WRITERS), (&[Feature::Replica][..], &WRITERS[..1])] {
            let options = Options::standalone(features);
            let mut stage = Stage { draw: &mut Draw::Typical, dataset, options: &options, commands };
            let readers: Vec<_> = READERS.iter().filter_map(|kind| kind(&mut stage)).collect();
            let writers: Vec<_> = writers.iter().filter_map(|kind| kind(&mut stage)).collect();
            for reader in &readers {
                for writer in &writers {
                    let actors = [reader.clone(), writer.clone(), actors::bystanders(&options)].concat();
                    let (options, disturbances) = (options.clone(), vec![]);
                    pairs.push(Scenario { dataset, options, actors, disturbances, pressure_phase: None });
                }
            }
        }
        pairs
    }

    pub fn draw(draw: &mut Draw, topology: Topology, commands: &CommandTable) -> Scenario {
        let data_type = draw.pick(&DATA_TYPES.iter().collect::<Vec<_>>());
        let dataset = Dataset::draw(draw, data_type);
        let options = Options::draw(draw, topology, dataset.memory_bytes());
        let mut stage = Stage { draw, dataset, options: &options, commands };
        let mut actors = actors::full_cache(&mut stage).unwrap_or_default();
        let count = stage.draw.within(3..=6);
        while actors.len() < count {
            let table = stage.draw.pick(&[READERS, WRITERS, OTHERS, OTHERS]);
            let drawn = stage.draw.pick(table)(&mut stage).unwrap_or_default();
            if drawn.iter().all(|new| actors.iter().all(|actor| actor.name != new.name)) {
                actors.extend(drawn);
            }
        }
        actors.extend(actors::bystanders(&options));
        let kinds: Vec<_> = DISTURBANCES.iter().filter(|kind| (kind.fits)(&options)).collect();
        let mut disturbances = vec![];
        for _ in 0..draw.within(1..=2) {
            let kind = draw.pick(&kinds);
            disturbances.push(Disturbance { kind, duration: draw.millis(kind.millis.clone()) });
        }
        Scenario { dataset, options, actors, disturbances, pressure_phase: None }
    }

    /// Returns true if Redis cannot run the scenario without a module.
    pub fn needs_module(&self) -> bool {
        self.dataset.needs_module() || self.actors.iter().any(|actor| actor.needs_module)
    }

    /// Returns the names of the actors, disturbances and options, which [`Scenario::without`] accepts.
    pub fn parts(&self) -> Vec<&'static str> {
        let actors = self.actors.iter().filter(|actor| !actor.is_bystander()).map(|actor| actor.name);
        let disturbances = self.disturbances.iter().map(|disturbance| disturbance.kind.name);
        actors.chain(disturbances).chain(self.options.names()).collect()
    }

    /// Returns the words by which a filter or a known finding selects the scenario.
    pub fn tags(&self) -> Vec<&'static str> {
        let pressure = self.pressure_phase.map(|_| "pressure");
        pressure.into_iter().chain([self.dataset.data_type.name]).chain(self.parts()).collect()
    }

    /// Returns the scenario without one of its parts, or `None` if other parts depend on that one.
    pub fn without(&self, part: &str) -> Option<Scenario> {
        let mut smaller = self.clone();
        smaller.actors.retain(|actor| actor.name != part);
        smaller.disturbances.retain(|disturbance| disturbance.kind.name != part);
        smaller.options.features.retain(|feature| feature.name() != part);
        smaller.options.memory_limit.take_if(|_| part == "maxmemory");
        if !smaller.options.has_replica() {
            let uses_replica =
                |actor: &Actor| actor.node == actors::Node::Replica || actor.role == Role::LagProbe;
            smaller.actors.retain(|actor| !(uses_replica(actor) && actor.is_bystander()));
            if smaller.actors.iter().any(uses_replica) {
                return None;
            }
        }
        let fits = smaller.disturbances.iter().all(|disturbance| (disturbance.kind.fits)(&smaller.options));
        let is_bounded = smaller.options.memory_limit.is_some() || !smaller.parts().contains(&"filler");
        let has_partners = smaller.actors.iter().all(|actor| actor.partner != Some(part));
        (fits && is_bounded && has_partners && smaller.parts().len() < self.parts().len()).then_some(smaller)
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Dataset { data_type, len, value_bytes } = self.dataset;
        writeln!(f, "    data: {} of {len} elements, values of {value_bytes} bytes", data_type.name)?;
        write!(f, "    options: {}", self.options)?;
        for actor in self.actors.iter().filter(|actor| !actor.is_bystander()) {
            write!(f, "\n    {actor}")?;
        }
        for Disturbance { kind, duration } in &self.disturbances {
            write!(f, "\n    {}: {} ms", kind.name, duration.as_millis())?;
        }
        Ok(())
    }
}
