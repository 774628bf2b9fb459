# Checks the module's logic against a mock of AWS. The variables come from environments/prod.tfvars.

mock_provider "aws" {
  mock_data "aws_availability_zones" {
    defaults = { names = ["eu-west-1c", "eu-west-1a", "eu-west-1d", "eu-west-1b"] }
  }
  mock_data "aws_partition" {
    defaults = { partition = "aws" }
  }
  mock_resource "aws_iam_role" {
    defaults = { arn = "arn:aws:iam::123456789012:role/mock" }
  }
  mock_resource "aws_s3_bucket" {
    defaults = { arn = "arn:aws:s3:::mock" }
  }
  mock_resource "aws_lb" {
    defaults = { arn = "arn:aws:elasticloadbalancing:eu-west-1:123456789012:loadbalancer/net/mock/1" }
  }
  mock_resource "aws_lb_target_group" {
    defaults = { arn = "arn:aws:elasticloadbalancing:eu-west-1:123456789012:targetgroup/mock/1" }
  }
  mock_resource "aws_launch_template" {
    defaults = { id = "lt-0123456789abcdef0", latest_version = 1 }
  }
  mock_resource "aws_eks_node_group" {
    defaults = { resources = [{ autoscaling_groups = [{ name = "mock" }], remote_access_security_group_id = "" }] }
  }
}

run "production_has_machines_for_ten_nodes_in_three_private_zones" {
  command = plan

  assert {
    condition     = keys(aws_eks_node_group.zone) == ["eu-west-1a", "eu-west-1b", "eu-west-1c"]
    error_message = "There must be one node group in each of three zones."
  }
  assert {
    condition     = alltrue([for group in aws_eks_node_group.zone : group.scaling_config[0].desired_size == 4])
    error_message = "Each zone must have room for four of the ten nodes."
  }
  assert {
    condition     = aws_lb.main.internal && !aws_eks_cluster.main.vpc_config[0].endpoint_public_access
    error_message = "Nothing may be reachable from the internet by default."
  }
  assert {
    condition     = jsondecode(aws_iam_role_policy.backups.policy).Statement[1].Resource == "arn:aws:s3:::mock/prod/*"
    error_message = "Warren may write only below its own prefix."
  }
  assert {
    condition     = keys(aws_eks_pod_identity_association.warren) == ["warren", "warren-green"]
    error_message = "Both colours must be able to write backups."
  }
  assert {
    condition     = length(aws_nat_gateway.main) == 3
    error_message = "In production, the loss of one zone must not disconnect the others."
  }
  assert {
    condition     = length(aws_autoscaling_attachment.main) == 6
    error_message = "Both ports must reach all three zones."
  }
}

run "load_balancer_has_the_ports_of_enabled_protocols" {
  command = plan

  variables {
    protocols = ["mqtt", "web-stomp"]
  }

  assert {
    condition     = toset([for it in aws_lb_listener.main : it.port]) == toset([5671, 8883, 15671, 15673])
    error_message = "Only the TLS ports of enabled protocols may be open."
  }
}

run "public_kubernetes_api_is_refused" {
  command = plan

  variables {
    aws = { region = "eu-west-1", bucket = "mock", vpc_cidr = "10.0.0.0/16", instance_type = "m7i.large", machines_per_zone = 4, admin_cidrs = ["0.0.0.0/0"] }
  }

  expect_failures = [var.aws]
}

run "other_environments_need_one_elastic_ip_and_use_the_chosen_zones" {
  command = plan

  variables {
    production = false
    aws        = { region = "eu-west-1", bucket = "mock", vpc_cidr = "10.0.0.0/16", instance_type = "m7i.large", machines_per_zone = 4, zones = ["eu-west-1d", "eu-west-1b", "eu-west-1c"] }
  }

  assert {
    condition     = keys(aws_eks_node_group.zone) == ["eu-west-1b", "eu-west-1c", "eu-west-1d"]
    error_message = "The node groups must be in the chosen zones."
  }
  assert {
    condition     = keys(aws_eip.nat) == ["eu-west-1b"] && length(aws_route.private) == 3
    error_message = "All zones must share one NAT gateway."
  }
}

run "zone_that_eks_does_not_offer_is_refused" {
  command = plan

  variables {
    aws = { region = "eu-west-1", bucket = "mock", vpc_cidr = "10.0.0.0/16", instance_type = "m7i.large", machines_per_zone = 4, zones = ["eu-west-1a", "eu-west-1b", "eu-west-1x"] }
  }

  expect_failures = [data.aws_availability_zones.all]
}
