terraform {
  required_providers {
    kubernetes = { source = "registry.terraform.io/hashicorp/kubernetes" }
  }
}

variable "namespace" {}
variable "release" {}

locals {
  image = "demo.local/web:${var.release}"
}

resource "kubernetes_secret_v1" "web" {
  metadata {
    name      = "web"
    namespace = var.namespace
  }
  data = { release = var.release }
}

resource "kubernetes_deployment_v1" "web" {
  metadata {
    name      = "web"
    namespace = var.namespace
  }
  spec {
    replicas = 2
    selector { match_labels = { app = "web" } }
    template {
      metadata { labels = { app = "web" } }
      spec {
        container {
          name  = "web"
          image = local.image
          env_from {
            secret_ref { name = kubernetes_secret_v1.web.metadata[0].name }
          }
        }
      }
    }
  }
}

resource "kubernetes_service_v1" "web" {
  metadata {
    name      = "web"
    namespace = var.namespace
  }
  spec {
    selector = { app = "web" }
    port {
      port        = 80
      target_port = 8080
    }
  }
}

resource "kubernetes_stateful_set_v1" "store" {
  metadata {
    name      = "store"
    namespace = var.namespace
  }
  spec {
    service_name = "store"
    selector { match_labels = { app = "store" } }
    template {
      metadata { labels = { app = "store" } }
      spec {
        container {
          name  = "store"
          image = local.image
        }
      }
    }
  }
}

resource "kubernetes_job_v1" "migration" {
  metadata {
    name      = "migration-${var.release}"
    namespace = var.namespace
  }
  spec {
    template {
      metadata {}
      spec {
        restart_policy = "Never"
        container {
          name    = "migration"
          image   = local.image
          command = ["true"]
        }
      }
    }
  }
  timeouts { create = "3m" }
}

# This resource reads the OpenAPI document, and uses server-side apply.
resource "kubernetes_manifest" "budget" {
  manifest = {
    apiVersion = "policy/v1"
    kind       = "PodDisruptionBudget"
    metadata   = { name = "web", namespace = var.namespace }
    spec       = { maxUnavailable = tonumber(var.release), selector = { matchLabels = { app = "web" } } }
  }
}
