//! The "Examples:" sections of the help texts.
//!
//! Tests check that every example parses, and that no line is wide enough for clap to wrap it.

pub(super) const SHOAL: &str = "\
Examples:
  # Try shoal on this machine (as root)
  shoal demo

  # Create a cluster, then print the command that joins more machines
  shoal up
  shoal join-token

  # Run three replicas of a web server on port 8080 of every node
  shoal service create --name web --replicas 3 --publish 8080:80 nginx:alpine

  # Deploy an application from a Compose file
  shoal stack deploy -c compose.yaml shop

Run `shoal COMMAND --help` for more information about a command.";

pub(super) const RUN: &str = "\
Examples:
  # Open a shell in a temporary container
  shoal run --rm -it alpine sh

  # Serve a directory on port 8080 of this node, also after a reboot
  shoal run -d --name site --restart unless-stopped -p 8080:80 \\
    -v ./site:/usr/share/nginx/html:ro nginx:alpine

  # Run a migration with the image, environment, secrets and networks of a service
  shoal run --rm --like shop_web ./manage.py migrate";

pub(super) const PS: &str = "\
Examples:
  # List all containers that do not belong to a service
  shoal ps --all --filter is-task=false

  # Print only names and published ports
  shoal ps --format '{{.Names}} {{.Ports}}'";

pub(super) const CP: &str = "\
Examples:
  # Copy the contents of a directory into a container
  shoal cp ./public/. site:/usr/share/nginx/html

  # Copy a file out of the second task of the service web
  shoal cp web.2:/tmp/heap.dump .";

pub(super) const INSPECT: &str = "\
Examples:
  # Print the state of a container
  shoal inspect --format '{{.State.Status}}' site

  # Show a service that has the same name as an image
  shoal inspect --type service web";

pub(super) const BUILD: &str = "\
Examples:
  # Build the current directory, and run the image in the cluster
  shoal build -t app . && shoal service create --name app --replicas 3 app

  # Build one stage of another Dockerfile
  shoal build -t app:test -f ci/Dockerfile --target test --build-arg VERSION=2 .";

pub(super) const PUSH: &str = "\
Examples:
  # Give an image a name in a registry, and upload it
  shoal image tag app registry.example.com/shop/app:2
  shoal push registry.example.com/shop/app:2";

#[cfg(feature = "node")]
pub(super) const DEMO: &str = "\
Examples:
  # Start three nodes, deploy a service, kill a node, and clean up
  shoal demo

  # Open the dashboard, kill nodes and watch
  shoal demo --dashboard

  # Keep the cluster running to experiment with it, and remove it later
  shoal demo --keep
  shoal demo --clean";

#[cfg(feature = "node")]
pub(super) const SIMULATE: &str = "\
Examples:
  # Check that the stack survives the failure of any two nodes
  shoal simulate --stack compose.yaml --nodes nodes.toml --kill any:2

  # Partition each zone from the rest of the cluster in turn
  shoal simulate --stack compose.yaml --nodes nodes.toml --cut each:zone

  # Check that two specific nodes can be drained together
  shoal simulate --stack compose.yaml --nodes nodes.toml --drain node1,node2";

pub(super) const DASHBOARD: &str = "\
Examples:
  # Print a link and open it
  shoal dashboard

  # Sign in a wall display for 30 days, without the right to change anything
  shoal dashboard --read-only --ttl 720h --no-open

  # Sign out all browsers
  shoal dashboard --revoke";

pub(super) const ACCESS_ADD: &str = "\
Examples:
  # Let a CI job deploy one stack for 90 days
  shoal access add ci --ssh-key ci.pub --role deploy --stack shop --expires 2160h

  # Give a colleague a read-only login for the dashboard
  shoal access add ada --role read
  shoal dashboard --as ada --no-open";

pub(super) const BACKUP_TARGET_ADD: &str = "\
Examples:
  # Use an S3 bucket. The file s3.env sets AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
  shoal backup target add --env-file s3.env offsite s3:s3.example.com/backups

  # Use a server that root on every node can reach through SSH
  shoal backup target add --password-file password.txt nas sftp:backup@nas:/srv/shop";

pub(super) const BACKUP_SCHEDULE: &str = "\
Examples:
  # Back up the cluster with all its volumes every night
  shoal backup schedule --cluster

  # Back up the volumes of one stack every hour
  shoal backup schedule --cron @hourly --keep-hourly 48 --keep-daily 30 --stack shop";

pub(super) const BACKUP_RESTORE: &str = "\
Examples:
  # Replace a volume whose node is lost
  shoal backup restore --force --node node2 shop_data

  # Restore the two volumes of a database from one instant
  shoal backup restore --force shop_data shop_wal

  # Look at an earlier backup without changing the volume
  shoal backup restore --snapshot 730a1d2a --name shop_data_old shop_data

  # Bring back a stack that was removed by mistake
  shoal backup restore --cluster --stack shop

  # See what a restore would create in a new cluster, and then run it
  shoal backup restore --cluster --dry-run
  shoal backup restore --cluster";

pub(super) const ALERT_ADD: &str = "\
Examples:
  # Send alerts to a phone through ntfy
  shoal alert add https://ntfy.sh/my-secret-topic

  # Send alerts to Slack after two minutes, and keep the URL out of the shell's history
  shoal alert add --name team --delay 2m - < slack-url.txt";

pub(super) const REQUESTS: &str = "\
Examples:
  # Find out why a site returns status 502
  shoal requests --errors web

  # Log every request of a service, and watch the log
  shoal service update --label-add shoal.https.access-log=on web
  shoal requests --follow web

  # Export the requests of one client
  shoal requests --grep 192.0.2.7 --tail all --format json";

pub(super) const AUDIT: &str = "\
Examples:
  # Show the last 100 entries of all nodes
  shoal audit

  # Show what one user did in the last day
  shoal audit --user ada --since 24h --tail all

  # Find out who changed a service
  shoal audit web";

pub(super) const COMPLETION: &str = "\
Examples:
  # Install completions for Bash
  shoal completion bash > /etc/bash_completion.d/shoal";

pub(super) const SERVICE_CREATE: &str = "\
Examples:
  # Run three replicas, and publish their port 80 as port 8080 on every node
  shoal service create --name web --replicas 3 --publish 8080:80 nginx:alpine

  # Run a database with a network, a secret and a volume
  shoal service create --name db --network backend --secret db-password \\
    --env POSTGRES_PASSWORD_FILE=/run/secrets/db-password \\
    --mount type=volume,source=db-data,target=/var/lib/postgresql/data postgres:17

  # Run one task on every node that has an SSD
  shoal service create --name cache --mode global --constraint node.labels.disk==ssd redis:7

  # Run a command once
  shoal service create --name hello --mode replicated-job alpine echo hello";

pub(super) const SERVICE_UPDATE: &str = "\
Examples:
  # Roll out a new image
  shoal service update --image nginx:1.27 web

  # Start each new task before stopping the old one, and roll back on failure
  shoal service update --image nginx:1.27 --update-order start-first \\
    --update-failure-action rollback web

  # Set an environment variable and publish another port
  shoal service update --env-add LOG_LEVEL=debug --publish-add 8443:443 web

  # Replace all tasks without changing the service
  shoal service update --force web";

pub(super) const SERVICE_SCALE: &str = "\
Examples:
  # Scale a service and wait until all replicas are running
  shoal service scale web=5

  # Scale two services without waiting
  shoal service scale --detach web=2 worker=0";

pub(super) const SERVICE_LS: &str = "\
Examples:
  # List the services that have a label
  shoal service ls --filter label=tier=web

  # Print only the name and replica count of each service
  shoal service ls --format '{{.Name}} {{.Replicas}}'";

pub(super) const SERVICE_PS: &str = "\
Examples:
  # Show the tasks of a service with their full error messages
  shoal service ps --no-trunc web

  # Hide the tasks that were shut down
  shoal service ps --filter desired-state=running web";

pub(super) const SERVICE_LOGS: &str = "\
Examples:
  # Show the last 20 lines of each task, then follow the output
  shoal service logs --follow --tail 20 web

  # Show the last ten minutes with timestamps
  shoal service logs --since 10m --timestamps web

  # Search the last day, including tasks that have ended
  shoal service logs --since 1d --grep timeout --grep-context 3 web";

pub(super) const SERVICE_RESTART: &str = "\
Examples:
  # Replace the tasks of two services, and wait until they run again
  shoal service restart web worker

  # Run a job again
  shoal service restart migrate";

pub(super) const SERVICE_PROMOTE: &str = "\
Examples:
  # Update one task, check it, then update the others
  shoal service update --detach --image app:2 --canary 1 app
  shoal service promote app";

pub(super) const SERVICE_RUN: &str = "\
Examples:
  # Create a job that runs every night, then test it now
  shoal service create --name backup --mode replicated-job --schedule '30 2 * * *' backup:1
  shoal service run backup";

pub(super) const SERVICE_ROLLBACK: &str = "\
Examples:
  # Revert to the previous version
  shoal service rollback web

  # List the versions, then revert to one of them
  shoal service history web
  shoal service rollback --to 3 web";

pub(super) const STACK_DEPLOY: &str = "\
Examples:
  # Build and deploy the project in this directory, under the name that Docker Compose gives it
  shoal stack deploy --build

  # Deploy or update the stack named shop
  shoal stack deploy -c compose.yaml shop

  # Read the same files as Docker Compose, and include the services of a profile
  shoal stack deploy --profile monitoring shop

  # Preview the changes that an override file would make
  shoal stack deploy -c compose.yaml -c production.yaml --dry-run shop

  # Also remove everything that the file no longer declares
  shoal stack deploy -c compose.yaml --prune shop";

pub(super) const STACK_ROLLBACK: &str = "\
Examples:
  # Show what a rollback would change
  shoal stack rollback --dry-run shop

  # Undo the last deployment
  shoal stack rollback shop";

pub(super) const STACK_HISTORY: &str = "\
Examples:
  # List the deployments of the project in this directory
  shoal stack history

  # Show the exact times and all changes for the stack shop
  shoal stack history --no-trunc shop";

pub(super) const STACK_LOGS: &str = "\
Examples:
  # Follow the logs of all services of the stack shop
  shoal stack logs --follow --tail 10 shop

  # Show the last ten minutes of two of its services
  shoal stack logs --since 10m shop web db";

pub(super) const STACK_CONFIG: &str = "\
Examples:
  # Validate two Compose files and print the merged result
  shoal stack config -c compose.yaml -c production.yaml shop";

pub(super) const NODE_ADD: &str = "\
Examples:
  # Turn three empty machines into a cluster
  shoal node add root@192.0.2.1
  shoal node add root@192.0.2.2
  shoal node add root@192.0.2.3

  # Add a worker that has a different processor than this machine
  shoal node add --role worker --binary ./shoal-0.3.0-aarch64-linux.tar.gz pi@192.0.2.4

  # Add a machine that runs ufw or firewalld
  shoal node add --fix-firewall root@192.0.2.5";

pub(super) const NODE_REBOOT: &str = "\
Examples:
  # Reboot the machines that have installed a new kernel
  shoal node reboot --all --if-required

  # Reboot node2, although a database has its volume there
  shoal node reboot --force node2";

pub(super) const CONTEXT_CREATE: &str = "\
Examples:
  # Use an existing cluster through either of two managers
  shoal context create production root@192.0.2.1 root@192.0.2.2
  shoal context use production

  # Create a second cluster
  shoal context create staging
  shoal --context staging node add root@192.0.2.9";

pub(super) const IMAGE_PUSH: &str = "\
Examples:
  # Build an image with Docker and send it to the cluster
  docker build -t shop:2 .
  shoal image push shop:2

  # Send an image from another tool
  podman save shop:2 | shoal image push --input -";

pub(super) const PORT_FORWARD: &str = "\
Examples:
  # Reach a database at 127.0.0.1:5432
  shoal port-forward shop_db 5432

  # Reach port 80 at local port 8080, and port 9090 at any free port
  shoal port-forward web 8080:80 :9090";

pub(super) const NODE_UPDATE: &str = "\
Examples:
  # Move all tasks off a node for maintenance, then return it to service
  shoal node update --availability drain node2
  shoal node update --availability active node2

  # Add a label for placement constraints
  shoal node update --label-add disk=ssd node2";

pub(super) const NODE_DRAIN: &str = "\
Examples:
  # Empty node2, including the services that have volumes there
  shoal node drain --move-volumes node2

  # Empty node2 for a short reboot, and let those services wait for it
  shoal node drain --force --timeout 2m node2";

pub(super) const FAILOVER_NOW: &str = "\
Examples:
  # Two of three machines have lost power: run everything on the third
  shoal failover now";

pub(super) const FAILOVER_DELAY: &str = "\
Examples:
  # Do not replace the tasks of a machine that pauses for a live migration
  shoal failover delay 90s";

pub(super) const NODE_RM: &str = "\
Examples:
  # Remove a node that is down
  shoal node rm node3

  # Remove a node that is still running
  shoal node rm --force node3";

pub(super) const DATA_CREATE: &str = "\
Examples:
  # Create a secret from standard input
  openssl rand -hex 16 | shoal secret create db-password -

  # Create a config from a file, and mount it in a service
  shoal config create site ./site.conf
  shoal service update --config-add site,target=/etc/nginx/conf.d/site.conf web";

pub(super) const DATA_DESTROY: &str = "\
Examples:
  # Delete all earlier contents of a secret
  shoal secret destroy db-password

  # Delete version 3 of a config
  shoal config destroy site 3";

pub(super) const DATA_UPDATE: &str = "\
Examples:
  # Replace a secret
  shoal secret update tls-key ./new-key.pem

  # Replace a config
  shoal config update site ./site.conf";

pub(super) const NETWORK_CREATE: &str = "\
Examples:
  # Create a network and attach a service to it
  shoal network create backend
  shoal service update --network-add backend web

  # Create a network without outbound access
  shoal network create --internal database";

pub(super) const VOLUME_CREATE: &str = "\
Examples:
  # Create a volume on this node
  shoal volume create db-data

  # Create an NFS volume that tasks can mount on any node
  shoal volume create --opt type=nfs --opt o=addr=192.0.2.9,nfsvers=4 --opt device=:/media media

  # Create a volume with a volume plugin
  shoal volume create --driver rclone --opt remote=s3:photos photos";

pub(super) const VOLUME_LS: &str = "\
Examples:
  # List the volumes of all nodes
  shoal volume ls

  # Print the names of the volumes that no service mounts, on any node
  shoal volume ls --cluster --quiet --filter dangling=true";

pub(super) const VOLUME_RM: &str = "\
Examples:
  # Give up a volume whose node is permanently lost
  shoal volume rm --force db-data

  # Delete the old copy that node2 still has
  shoal volume rm --node node2 db-data";

pub(super) const VOLUME_MOVE: &str = "\
Examples:
  # Move a volume, and the services that mount it, to node2
  shoal volume move db-data node2";

pub(super) const VOLUME_EXPORT: &str = "\
Examples:
  # Back up a volume to a file
  shoal volume export --output db-data.tar db-data

  # Allow a longer pause for a large database that is busy
  shoal volume export --pause-timeout 1m --output db-data.tar db-data";

pub(super) const NODE_BACKUP: &str = "\
Examples:
  # Back up this node
  sudo shoal node backup --output node1.tar";

pub(super) const VOLUME_IMPORT: &str = "\
Examples:
  # Stop the service, restore its volume from a backup, and start it again
  shoal service scale db=0
  shoal volume import --force db-data db-data.tar
  shoal service scale db=1";

pub(super) const IMAGE_LOAD: &str = "\
Examples:
  # Load an archive
  shoal image load app.tar.gz

  # Copy an image from Docker without using a registry
  docker save app:1.0 | shoal image load -";

pub(super) const IMAGE_PULL: &str = "\
Examples:
  # Pull an image from Docker Hub
  shoal image pull nginx:alpine

  # Pull an image from a private registry
  shoal login --username deploy registry.example.com
  shoal image pull registry.example.com/shop/web:1.4";

pub(super) const IMAGE_SAVE: &str = "\
Examples:
  # Save two images to one archive
  shoal image save --output images.tar web:1.4 worker:1.4";

pub(super) const LOGS: &str = "\
Examples:
  # Follow the logs of the first replica of the service web
  shoal logs --follow web.1";

pub(super) const EXEC: &str = "\
Examples:
  # Open a shell in the first replica of the service web
  shoal exec -it web.1 sh

  # Run a command in any running task of the service web
  shoal exec web cat /etc/hosts

  # Run a command as another user and save its output
  shoal exec --user postgres db.1 pg_dumpall > backup.sql";

pub(super) const DEBUG: &str = "\
Examples:
  # Open a shell next to the first replica of the service web
  shoal debug web.1

  # Read a file of any running task of the service web
  shoal debug web cat /proc/1/root/etc/app.conf

  # Use other tools
  shoal debug --image alpine web.1";

pub(super) const STATS: &str = "\
Examples:
  # Show the tasks on all nodes
  shoal stats --all

  # Show the tasks of one service
  shoal stats --service web";

pub(super) const EVENTS: &str = "\
Examples:
  # Follow the events of services
  shoal events --filter type=service

  # Print the events of the last hour and exit
  shoal events --since 1h --until 0s";

pub(super) const STATUS: &str = "\
Examples:
  # Show the state of the cluster and of each member
  shoal status

  # In a script, wait up to 30 seconds for all nodes to agree
  shoal status --wait 30

  # Fail if the cluster has a problem
  shoal status --check";

pub(super) const UPGRADE: &str = "\
Examples:
  # Upgrade all nodes, each with the package for its architecture
  shoal upgrade --to shoal_0.3.0_amd64.deb --to shoal_0.3.0_arm64.deb

  # Show which nodes still run an older release
  shoal upgrade

  # Keep downgrades possible (run this before you upgrade the last node)
  shoal upgrade --hold

  # Enable the new format, after which no node can be downgraded
  shoal upgrade --finish";

pub(super) const DOCTOR: &str = "\
Examples:
  # Check this host, and start a node only if the check passes
  shoal doctor && shoal up

  # Check all nodes of a running cluster and the network between them
  shoal doctor

  # Add the missing rules to ufw or firewalld on every node
  shoal doctor --fix-firewall

  # Also open two published ports without asking
  shoal doctor --fix-firewall --open 80,443";

pub(super) const PLAN: &str = "\
Examples:
  # Show where each task runs
  shoal plan --tasks

  # Show which tasks would move if node2 failed
  shoal plan --fail node2

  # Preview replacing node1 with two new nodes that have the label zone=b
  shoal plan --drain node1 --join 2:zone=b";

pub(super) const WHY: &str = "\
Examples:
  # Explain the placement of the third replica of the service web
  shoal why web.3

  # Explain all its replicas
  shoal why web

  # Explain why a host name has no certificate
  shoal why app.example.com";

pub(super) const CERT_RENEW: &str = "\
Examples:
  # Try again after fixing a DNS record or a firewall
  shoal cert renew app.example.com";

pub(super) const CERT_DNS_ADD: &str = "\
Examples:
  # Use Cloudflare's API. The file contains the line AUTH_TOKEN=...
  shoal secret create dns cloudflare.env
  shoal cert dns add example.com --provider cloudflare --secret dns

  # Use your own name server. The secret has the lines SERVER=..., TSIG_KEY=... and TSIG_SECRET=...
  shoal cert dns add example.org --provider rfc2136 --secret tsig";

pub(super) const CERT_CA_EXPORT: &str = "\
Examples:
  # Trust the internal CA for one request
  shoal cert ca export > root.crt
  curl --cacert root.crt https://app.lan";

pub(super) const CERT_CONFIG: &str = "\
Examples:
  # Use the staging environment of Let's Encrypt, and then return to the default
  shoal cert config --directory https://acme-staging-v02.api.letsencrypt.org/directory
  shoal cert config --directory ''

  # Use a private CA
  shoal cert config --directory https://ca.internal/acme/acme/directory --directory-ca root.pem

  # Use a CA that requires external account binding
  shoal secret create eab mac-key.txt
  shoal cert config --directory https://acme.zerossl.com/v2/DV90 --eab-key-id ID --eab-secret eab

  # Serve only the certificates in secrets
  shoal cert config --acme off";

pub(super) const LOGIN: &str = "\
Examples:
  # Log in with an access token from a file
  shoal login --username deploy --password-stdin registry.example.com < token.txt";

pub(super) const JOIN_TOKEN: &str = "\
Examples:
  # Print the command that adds a manager
  shoal join-token

  # Create a token that admits one worker within the next hour
  shoal join-token worker --uses 1 --expires 1h

  # Replace a manager token that has leaked
  shoal join-token manager --rotate";

pub(super) const CA_ROTATE: &str = "\
Examples:
  # Replace the root CA with a newly generated one
  shoal ca rotate

  # Use your own CA
  shoal ca rotate --ca-cert ca.pem --ca-key ca-key.pem";

pub(super) const UPDATE: &str = "\
Examples:
  # Enable autolock and print the unlock key
  shoal update --autolock

  # Issue node certificates that are valid for 30 days
  shoal update --cert-expiry 720h";

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use crate::commands::Cli;
    use crate::commands::reference::visible_commands;

    /// The value of `max_term_width` on [`Cli`].
    const HELP_WIDTH: usize = 100;

    /// Returns the path and the examples of each command that has examples.
    fn all_examples() -> Vec<(String, String)> {
        let mut root = Cli::command();
        root.build();

        let mut examples = Vec::new();
        for (path, command) in visible_commands(&root) {
            if let Some(text) = command.get_after_long_help().or(command.get_after_help()) {
                examples.push((path, text.to_string()));
            }
        }
        examples
    }

    /// Returns the words of each `shoal` invocation in the indented lines of an examples section.
    fn invocations(examples: &str) -> Vec<Vec<String>> {
        let joined = examples.replace("\\\n", " ");
        let mut invocations = Vec::new();
        for line in joined.lines().filter(|line| line.starts_with(' ')) {
            let words = shlex::split(line).unwrap_or_else(|| panic!("invalid shell syntax: {line}"));
            for command in words.split(|word| ["|", "&&", "<", ">"].contains(&word.as_str())) {
                if let Some(start) = command.iter().position(|word| word == "shoal") {
                    invocations.push(command[start..].to_vec());
                }
            }
        }
        invocations
    }

    #[test]
    fn every_example_parses() {
        for (path, examples) in all_examples() {
            let invocations = invocations(&examples);
            let shows_own_command = invocations.iter().any(|words| words.join(" ").starts_with(&path));
            assert!(shows_own_command, "no example runs `{path}`");

            for words in invocations {
                if let Err(error) = Cli::try_parse_from(&words) {
                    panic!("an example of `{path}` does not parse: {}\n{error}", words.join(" "));
                }
            }
        }
    }

    #[test]
    fn examples_fit_the_help_width() {
        for (path, examples) in all_examples() {
            for line in examples.lines() {
                assert!(line.chars().count() <= HELP_WIDTH, "clap would wrap this example of `{path}`: {line}");
            }
        }
    }

    #[test]
    fn main_commands_have_examples() {
        let examples = all_examples();
        for command in [
            "shoal",
            "shoal up",
            "shoal demo",
            "shoal run",
            "shoal build",
            "shoal doctor",
            "shoal join-token",
            "shoal service create",
            "shoal service update",
            "shoal stack deploy",
            "shoal secret create",
            "shoal config create",
            "shoal volume move",
        ] {
            let has_examples = examples.iter().any(|(path, text)| path == command && text.contains("Examples:"));
            assert!(has_examples, "`{command} --help` has no examples");
        }
    }
}
