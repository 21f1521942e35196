//! `coracle history`: the changes to an object, or the steps that made an image.

use anyhow::{Result, ensure};
use clap::Args;
use coracle_engine_cli::images;
use coracle_insight::ObjectArguments;
use coracle_location::ClusterLocation;

/// Docker has a `history` too, so the argument decides which is meant.
#[derive(Debug, Args)]
#[command(mut_arg("image", |arg| arg.index(1).value_name("KIND/NAME|IMAGE").help("An object such as `deployment/web`, or an image. An image of that name on this machine wins, unless -n is given")))]
#[group(id = "object_history")]
pub struct Options {
    #[command(flatten)]
    image: images::HistoryOptions,
    /// Name of the object, after its kind.
    #[arg(index = 2)]
    name: Option<String>,
    /// Namespace of the object [default: the context's, or `default`].
    #[arg(long, short, value_name = "NAME")]
    namespace: Option<String>,
    /// Output format for an object.
    #[arg(long, short, value_name = "FORMAT", value_parser = ["json"])]
    output: Option<String>,
}

pub async fn run(options: Options) -> Result<()> {
    let Options { image, name, namespace, output } = options;
    let is_object = name.is_some() || namespace.is_some() || output.is_some();
    let first = &image.image;
    if !is_object && (!first.contains('/') || image.has_table_flags() || image.is_stored()) {
        return images::history(&image);
    }
    ensure!(!image.has_table_flags(), "--format, --human, --no-trunc and --quiet apply to images only");
    let ClusterLocation { data_dir, kubeconfig, context } = image.location().clone();
    let connection = coracle_kubectl::Flags { kubeconfig, context, data_dir, namespace };
    let arguments = ObjectArguments { what: std::iter::once(first.clone()).chain(name).collect(), connection };
    match arguments.resolve().await {
        Err(error) if !is_object => Err(error.context(format!("no such image: {first}, and no such object"))),
        object => object?.print_history(output.is_some()).await,
    }
}
