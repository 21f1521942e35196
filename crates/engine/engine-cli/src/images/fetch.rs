//! `image fetch`.

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use coracle_client::{Client, Kubeconfig};
use coracle_image::{PullOptions, Reference};
use coracle_location::ClusterLocation;

use super::progress::{Output, PULL};
use super::store::Store;

#[derive(Debug, Args)]
pub struct FetchOptions {
    #[command(flatten)]
    location: ClusterLocation,
    /// Fails unless the image has this ID, or one that begins so. Without it, the node chooses what the name means.
    #[arg(long)]
    id: Option<String>,
    /// The node on which the image was built or loaded.
    node: String,
    /// NAME[:TAG]
    image: String,
}

pub(super) async fn run(options: FetchOptions) -> Result<()> {
    let name = Reference::parse_tag(&options.image)?;
    let data_dir = options.location.data_dir(true)?;
    let path = data_dir.admin_kubeconfig();
    ensure!(
        path.exists(),
        "{} is no control plane's data directory: run this on a control plane",
        data_dir.root().display()
    );
    coracle_bootstrap::control::check_has_node(&data_dir)?;
    let admin = Client::connect(Kubeconfig::load(&path)?.client_config(None, data_dir.root())?, "coracle")?;
    let store = Store { images: super::open_store(&data_dir)?, data_dir };
    let pull = PullOptions { keep: true, progress: Output::Stderr.progress(PULL) };
    let wanted = (&name, options.id.as_deref());
    let image = coracle_image_peers::copy_from_node(&store.images, admin, &options.node, wanted, pull).await;
    let image = store.collect_on_error(image.with_context(|| format!("fetch {}", options.image)))?;
    output!("{name} {}\n", image.id);
    Ok(())
}
