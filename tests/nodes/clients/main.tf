# A small application with every kind of object that the Docker provider manages.

terraform {
  required_providers {
    # The name under which conda-forge packages kreuzwerker/docker.
    docker = { source = "registry.terraform.io/hashicorp/docker" }
  }
}

variable "release" { type = string }

resource "docker_image" "app" {
  name = "tofu-app:${var.release}"
  # The history of the service still refers to the previous image.
  keep_locally = true
  build {
    context            = "${path.module}/app"
    build_args         = { RELEASE = var.release }
    use_legacy_builder = true
  }
}

resource "docker_network" "overlay" {
  name       = "tofu-overlay"
  driver     = "overlay"
  attachable = true
  labels {
    label = "tier"
    value = "back"
  }
}

resource "docker_network" "plain" {
  name = "tofu-plain"
}

resource "docker_network" "subnet" {
  name         = "tofu-subnet"
  driver       = "overlay"
  internal     = true
  options      = { encrypted = "" }
  ipam_options = { a = "b" }
  ipam_config {
    subnet = "172.29.7.0/24"
  }
}

resource "docker_network" "bridge" {
  name   = "tofu-bridge"
  driver = "bridge"
  ipam_config {
    subnet  = "172.29.8.0/24"
    gateway = "172.29.8.1"
  }
}

resource "docker_volume" "data" {
  name = "tofu-data"
}

resource "docker_secret" "key" {
  name = "tofu-key"
  data = base64encode("secret")
}

resource "docker_config" "settings" {
  name = "tofu-settings-${var.release}"
  data = base64encode(var.release)
  lifecycle { create_before_destroy = true }
}

resource "docker_service" "minimal" {
  name = "tofu-minimal"
  task_spec {
    container_spec {
      image       = docker_image.app.repo_digest
      stop_signal = "KILL"
    }
  }
}

resource "docker_service" "full" {
  name = "tofu-full"
  labels {
    label = "release"
    value = var.release
  }

  task_spec {
    container_spec {
      image             = docker_image.app.repo_digest
      command           = ["sh", "-c"]
      args              = ["trap 'busybox sleep 1; exit 0' TERM; busybox sleep 900 & wait"]
      env               = { RELEASE = var.release, B = "1" }
      hostname          = "full"
      dir               = "/"
      user              = "0"
      groups            = ["10"]
      read_only         = true
      stop_signal       = "SIGTERM"
      stop_grace_period = "30s"
      sysctl            = { "net.core.somaxconn" = "512" }
      cap_add           = ["NET_ADMIN"]

      mounts {
        type   = "volume"
        source = docker_volume.data.name
        target = "/data"
        volume_options {
          no_copy     = true
          driver_name = "local"
        }
      }
      mounts {
        type      = "bind"
        source    = abspath(path.module)
        target    = "/module"
        read_only = true
        bind_options { propagation = "rprivate" }
      }
      mounts {
        type   = "tmpfs"
        target = "/scratch"
        tmpfs_options { size_bytes = 1048576 }
      }
      healthcheck {
        test     = ["CMD", "sh", "-c", "exit 0"]
        interval = "500ms"
        timeout  = "10s"
        retries  = 10
      }
      hosts {
        host = "db"
        ip   = "192.0.2.1"
      }
      dns_config {
        nameservers = ["127.0.0.1"]
        search      = ["example.test"]
      }
      secrets {
        secret_id   = docker_secret.key.id
        secret_name = docker_secret.key.name
        file_name   = "key"
      }
      configs {
        config_id   = docker_config.settings.id
        config_name = docker_config.settings.name
        file_name   = "/settings"
      }
    }

    resources {
      limits { memory_bytes = 67108864 }
      reservation { memory_bytes = 8388608 }
    }
    restart_policy {
      condition    = "on-failure"
      delay        = "1s"
      max_attempts = 3
      window       = "10s"
    }
    placement {
      constraints  = ["node.role == manager"]
      prefs        = ["node.labels.zone"]
      max_replicas = 2
    }
    networks_advanced {
      id      = docker_network.overlay.id
      aliases = ["app"]
    }
    networks_advanced {
      id = docker_network.plain.id
    }
    log_driver {
      name    = "json-file"
      options = { max-size = "1m" }
    }
  }

  mode {
    replicated { replicas = 1 }
  }
  update_config {
    parallelism       = 1
    failure_action    = "rollback"
    monitor           = "1s"
    max_failure_ratio = "0.1"
  }
  rollback_config {
    order = "stop-first"
  }
  endpoint_spec {
    ports {
      target_port    = 80
      published_port = 8471
    }
    ports {
      target_port = 81
    }
  }
  converge_config {
    delay   = "1s"
    timeout = "2m"
  }
}

resource "docker_container" "single" {
  name    = "tofu-single"
  image   = docker_image.app.image_id
  env     = ["RELEASE=${var.release}"]
  restart = "unless-stopped"
  memory  = 64
  networks_advanced { name = docker_network.overlay.name }
  ports {
    internal = 80
    external = 8472
  }
}
