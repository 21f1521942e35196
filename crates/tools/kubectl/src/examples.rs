//! The examples at the end of each verb's help.

use std::fmt::Write as _;

use clap::Command;

/// A command line without the program's name, and what it does. Its first words select the help that shows it.
#[rustfmt::skip]
const EXAMPLES: &[(&str, &str)] = &[
    ("get pods -A -o wide", "List the pods of all namespaces, with their addresses and nodes"),
    ("get deployment web -o yaml", "Print one object in full"),
    ("get pods -l app=web --watch", "Follow the changes of the pods that have a label"),
    ("apply -f web.yaml", "Create or update the objects of a file"),
    ("apply --server-side -R -f manifests", "Apply a directory tree, and let the server merge the fields"),
    ("create deployment web --image=web:1 --replicas=2", "Run two replicas of an image"),
    ("create configmap settings --from-literal=mode=test", "Store a setting"),
    ("create secret generic database --from-file=password.txt", "Store the content of a file as a Secret"),
    ("diff -f web.yaml", "Show what applying a file would change"),
    ("replace --force -f job.yaml", "Delete an object and create it again, to change an immutable field"),
    ("edit deployment web", "Open a Deployment in your editor, and save the changes to the cluster"),
    ("delete -f web.yaml", "Delete the objects that a file defines"),
    ("delete pods -l app=web", "Delete the pods that have a label"),
    ("describe pod web-0", "Show a pod's containers, conditions and events"),
    ("logs deployment/web --follow", "Follow the log of one of a Deployment's pods"),
    ("logs web-0 -c server --previous", "Show what a container logged before it crashed"),
    ("exec -it web-0 -- sh", "Open a shell in a pod"),
    ("attach -it console", "Type into a pod that was started with a terminal"),
    ("debug -it web-0 --image=busybox --target=server", "Inspect a container whose image has no shell"),
    ("events -A --types=Warning", "List the warnings of all namespaces"),
    ("proxy --port=8001", "Serve the API at http://127.0.0.1:8001"),
    ("cp web-0:/data/report.csv report.csv", "Download a file from a pod"),
    ("scale deployment web --replicas=5", "Run five replicas"),
    ("explain deployment.spec.strategy", "Describe a field and the fields below it"),
    ("run -it --rm console --image=busybox -- sh", "Open a shell in a new pod, and delete the pod afterwards"),
    ("expose deployment web --port=80 --target-port=8080", "Give a Deployment a Service on port 80"),
    ("autoscale deployment web --min=2 --max=6", "Keep two to six replicas, depending on their CPU use"),
    ("set image deployment/web server=web:2", "Roll out another image for the container `server`"),
    ("set env deployment/web MODE=test", "Set an environment variable in all containers"),
    ("rollout status deployment/web", "Wait until a rollout has finished"),
    ("rollout undo deployment/web", "Go back to the previous revision"),
    ("rollout restart deployment/web", "Replace all pods in a rolling update"),
    (r#"patch cronjob report -p '{"spec":{"suspend":true}}'"#, "Change one field"),
    ("label node worker-1 disk=ssd", "Add a label"),
    ("label node worker-1 disk-", "Remove the label"),
    ("annotate deployment web example.com/team=shop --overwrite", "Set an annotation, even if it has a value"),
    ("taint node worker-1 team=shop:NoSchedule", "Keep new pods off a node unless they tolerate the taint"),
    ("taint node worker-1 team-", "Remove the taint"),
    ("cordon worker-1", "Keep new pods off a node, and leave its pods running"),
    ("uncordon worker-1", "Use a node again after maintenance"),
    ("drain worker-1 --ignore-daemonsets", "Empty a node for maintenance"),
    ("wait job/migrate --for=condition=Complete --timeout=5m", "Wait up to five minutes for a Job"),
    ("top pod -A --sort-by=memory", "Find the pods that use the most memory"),
    ("port-forward service/web 8080:80", "Reach port 80 of a Service at 127.0.0.1:8080"),
    ("certificate approve csr-7xk2p", "Let the signer issue a requested certificate"),
    ("auth can-i list secrets --as=system:serviceaccount:shop:web", "Check a permission of a service account"),
    ("auth reconcile -f rbac.yaml", "Add the rules and subjects that roles and bindings lack"),
    ("auth whoami", "Show your user name and groups"),
    ("config get-contexts", "List the contexts of your kubeconfig"),
    ("config set-context --current --namespace=shop", "Change the default namespace"),
    ("cluster-info", "Show the address of the API server in use"),
    ("api-versions", "List the served API groups with their versions"),
    ("api-resources --api-group=apps", "List the resources of one API group"),
    ("version --client", "Print the version without connecting to a cluster"),
    ("kustomize overlays/test", "Print the manifests of a kustomization"),
    ("plugin list", "List the plugins on your PATH"),
    ("completion bash", "Print the script that your .bashrc can source"),
    ("options", "List the flags that select the cluster and the user"),
];

/// Adds the examples to the help of the verb or subcommand at `path`.
pub fn add(command: Command, path: &[String]) -> Command {
    fn set(command: Command, path: &[String], text: String) -> Command {
        match path.split_first() {
            Some((name, rest)) => command.mut_subcommand(name, |subcommand| set(subcommand, rest, text)),
            None => command.after_help(text),
        }
    }

    let mut text = String::new();
    for (line, purpose) in EXAMPLES.iter().filter(|(line, _)| line.split(' ').take(path.len()).eq(path)) {
        // Writing to a string cannot fail.
        let _ = write!(text, "\n  # {purpose}\n  kubectl {line}\n");
    }
    if path.is_empty() || text.is_empty() { command } else { set(command, path, format!("Examples:{text}")) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::line::{command, parse};

    fn error_of(line: &str) -> Option<String> {
        let words: Vec<String> = line.split(' ').map(|word| word.trim_matches('\'').to_owned()).collect();
        parse(&words).err().map(|error| error.to_string())
    }

    #[test]
    fn every_example_parses() {
        for (line, _) in EXAMPLES {
            assert_eq!(error_of(line), None, "{line}");
        }
    }

    #[test]
    fn the_help_of_every_verb_has_an_example() {
        for verb in command().get_subcommands().filter(|verb| !verb.is_hide_set()).map(Command::get_name) {
            let help = error_of(&format!("{verb} --help")).expect("help");
            assert!(help.contains("\nExamples:\n") && help.contains(&format!("\n  kubectl {verb}")), "{help}");
        }
    }
}
