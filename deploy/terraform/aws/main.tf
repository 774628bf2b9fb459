# The infrastructure of one environment. ../kubernetes then installs Warren, from the same variables
# file. Add a backend for the state before the first apply.

terraform {
  required_version = ">= 1.9"
  required_providers {
    aws = { source = "registry.terraform.io/hashicorp/aws", version = "~> 6.46" }
  }
}

provider "aws" {
  region = var.aws.region

  default_tags {
    tags = { application = "warren", environment = var.environment }
  }
}

data "aws_partition" "current" {}

data "aws_availability_zones" "all" {
  # EKS refuses subnets in these zones.
  exclude_zone_ids = ["cac1-az3", "use1-az3", "usw1-az2"]

  filter {
    name   = "opt-in-status"
    values = ["opt-in-not-required"]
  }

  lifecycle {
    postcondition {
      condition     = length(self.names) >= 3
      error_message = "The region has fewer than three zones that EKS supports. Choose another aws.region."
    }
    postcondition {
      condition     = length(setsubtract(var.aws.zones, self.names)) == 0
      error_message = "Choose aws.zones from the region's zones that EKS supports: ${join(", ", self.names)}."
    }
  }
}

locals {
  name = "warren-${var.environment}"
  # Maps each zone to its index.
  zones = { for index, zone in slice(sort(coalescelist(var.aws.zones, data.aws_availability_zones.all.names)), 0, 3) : zone => index }
  # Outside production, the first zone's NAT gateway serves all zones. Each needs an Elastic IP.
  nat_zones = { for zone, index in local.zones : zone => index if var.production || index == 0 }
}

output "kubeconfig_command" {
  description = "Adds the cluster to your kubeconfig."
  value       = "aws eks update-kubeconfig --region ${var.aws.region} --name ${aws_eks_cluster.main.name}"
}

output "load_balancer" {
  description = "The host name for AMQPS (5671), HTTPS (15671) and the TLS ports of `protocols`. Add it to the chart's tls.hostnames."
  value       = aws_lb.main.dns_name
}

output "vpc_id" {
  description = "The VPC, for peering with the clients' networks."
  value       = aws_vpc.main.id
}
