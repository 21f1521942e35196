//! Sends a container's resource usage, once or every second.

use std::time::Duration;

use coracle_engine::{Container, Counters};
use coracle_host::info;
use coracle_json::{Value, json};
use rustix::time::{ClockId, clock_gettime};

use crate::error::{Error, Result};
use crate::http::{JSON, Request, Response};
use crate::{Service, format_time, set_fields};

const INTERVAL: Duration = Duration::from_secs(1);
const NO_TIME: &str = "0001-01-01T00:00:00Z";

pub(crate) fn stats(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    let mut container = service.container(name)?;
    let is_stream = request.query.flag_or_true("stream");
    let is_one_shot = request.query.flag("one-shot");
    if is_stream && is_one_shot {
        return Err(Error::invalid("cannot have stream=true and one-shot=true"));
    }
    request.output.begin(JSON);
    let mut previous = None::<Value>;
    let cpus = info::machine().cpus;
    loop {
        let counters = service.engine.counters(&container)?;
        let mut sample = sample(&container, counters.as_ref(), cpus);
        if let Some(previous) = &previous {
            set_fields(&mut sample, &json!({"preread": previous["read"], "precpu_stats": previous["cpu_stats"]}));
        }
        // The use of CPU is the difference between two samples.
        let is_last = !is_stream && (is_one_shot || previous.is_some() || counters.is_none());
        if is_stream || is_last {
            request.output.json(&sample)?;
        }
        if is_last {
            return Ok(Response::default());
        }
        previous = Some(sample);
        request.client.wait(None, Some(INTERVAL))?;
        match service.engine.container(container.id()) {
            Err(coracle_engine::Error::NoSuchContainer(_)) if is_stream => return Ok(Response::default()),
            Err(coracle_engine::Error::NoSuchContainer(_)) => container.status = coracle_engine::Status::default(),
            current => container = current?,
        }
    }
}

fn sample(container: &Container, counters: Option<&Counters>, cpus: usize) -> Value {
    let no_cpu = json!({"cpu_usage": {"total_usage": 0, "usage_in_kernelmode": 0, "usage_in_usermode": 0}});
    let mut sample = json!({
        "id": container.id(), "name": format!("/{}", container.config().name), "read": NO_TIME, "preread": NO_TIME,
        "num_procs": 0, "storage_stats": {}, "pids_stats": {}, "blkio_stats": {}, "memory_stats": {},
        "cpu_stats": no_cpu, "precpu_stats": no_cpu,
    });
    let Some(counters) = counters else { return sample };
    let io = counters.cgroup.io.iter().flat_map(|((major, minor), io)| {
        [("read", io.read_bytes), ("write", io.write_bytes)]
            .map(|(operation, bytes)| json!({"major": major, "minor": minor, "op": operation, "value": bytes}))
    });
    let io: Vec<_> = io.collect();
    let measured = json!({
        "read": format_time(info::now_nanos()),
        "pids_stats": {"current": counters.cgroup.threads.unwrap_or(0)},
        "blkio_stats": {"io_service_bytes_recursive": io},
        "cpu_stats": cpu(counters, cpus),
        "memory_stats": memory(counters),
        "networks": networks(counters),
    });
    set_fields(&mut sample, &measured);
    if let limit @ 1.. = container.config().resources.pids {
        sample["pids_stats"]["limit"] = json!(limit);
    }
    if let Some(bytes) = counters.cgroup.memory.max_usage {
        sample["memory_stats"]["max_usage"] = json!(bytes);
    }
    sample
}

fn cpu(counters: &Counters, cpus: usize) -> Value {
    let nanos = |time: Option<Duration>| u64::try_from(time.unwrap_or_default().as_nanos()).unwrap_or(u64::MAX);
    let cpu = &counters.cgroup.cpu;
    // All time of all CPUs, idle time included.
    let capacity = nanos(clock_gettime(ClockId::Monotonic).try_into().ok()).saturating_mul(cpus as u64);
    json!({
        "cpu_usage": {
            "total_usage": nanos(cpu.total), "usage_in_kernelmode": nanos(cpu.system), "usage_in_usermode": nanos(cpu.user),
        },
        "system_cpu_usage": capacity,
        "online_cpus": cpus,
        "throttling_data": {
            "periods": cpu.periods.unwrap_or(0),
            "throttled_periods": cpu.throttled_periods.unwrap_or(0),
            "throttled_time": nanos(cpu.throttled),
        },
    })
}

/// The details have the names of cgroup v2 on every host.
fn memory(counters: &Counters) -> Value {
    let memory = &counters.cgroup.memory;
    let details = [
        ("anon", memory.rss),
        ("file", memory.cache),
        ("file_mapped", memory.mapped_file),
        ("active_file", memory.active_file),
        ("inactive_file", memory.inactive_file),
        ("pgfault", memory.page_faults),
        ("pgmajfault", memory.major_page_faults),
    ];
    let details = details.into_iter().filter_map(|(name, value)| Some((name.to_owned(), json!(value?))));
    json!({"usage": memory.usage.unwrap_or(0), "limit": counters.memory_limit, "stats": Value::Object(details.collect())})
}

fn networks(counters: &Counters) -> Value {
    let interfaces = counters.interfaces.iter().map(|interface| {
        let rx = &interface.receive;
        let tx = &interface.transmit;
        let traffic = json!({
            "rx_bytes": rx.bytes, "rx_packets": rx.packets, "rx_errors": rx.errors, "rx_dropped": rx.dropped,
            "tx_bytes": tx.bytes, "tx_packets": tx.packets, "tx_errors": tx.errors, "tx_dropped": tx.dropped,
        });
        (interface.name.clone(), traffic)
    });
    Value::Object(interfaces.collect())
}
