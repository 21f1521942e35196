//! The longest delays before a retry, for the controllers that upstream retries sooner than the default of 1,000 s.

use std::time::Duration;

/// Source: `MaxJobApiBackOff`.
pub const JOBS: Duration = Duration::from_secs(60);
/// Source: `nsControllerRateLimiter`.
pub const NAMESPACES: Duration = Duration::from_secs(60);
/// Source: `maxSyncBackOff` of `pkg/controller/endpointslicemirroring`.
pub const MIRRORING: Duration = Duration::from_secs(100);
/// Source: the default of `--pvclaimbinder-sync-period`.
pub const BINDING: Duration = Duration::from_secs(15);
/// Source: `maxDurationBeforeRetry` of `pkg/util/goroutinemap/exponentialbackoff`.
pub const ATTACHMENTS: Duration = Duration::from_secs(122);
/// Source: the default of `--node-monitor-period`.
pub const NODES: Duration = Duration::from_secs(5);
