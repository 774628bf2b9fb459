# One role per job. Warren's own role reaches only its prefix of the backup bucket.

locals {
  roles = {
    cluster = { service = "eks", actions = ["sts:AssumeRole"], policies = ["AmazonEKSClusterPolicy"] }
    machine = {
      service  = "ec2"
      actions  = ["sts:AssumeRole"]
      policies = ["AmazonEKSWorkerNodePolicy", "AmazonEKS_CNI_Policy", "AmazonEC2ContainerRegistryPullOnly"]
    }
    volumes = { service = "pods.eks", actions = ["sts:AssumeRole", "sts:TagSession"], policies = ["service-role/AmazonEBSCSIDriverPolicy"] }
    backups = { service = "pods.eks", actions = ["sts:AssumeRole", "sts:TagSession"], policies = [] }
  }
}

resource "aws_iam_role" "main" {
  for_each = local.roles
  name     = "${local.name}-${each.key}"
  assume_role_policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Effect = "Allow", Action = each.value.actions, Principal = { Service = "${each.value.service}.amazonaws.com" } }]
  })
}

resource "aws_iam_role_policy_attachment" "main" {
  for_each   = merge([for role, settings in local.roles : { for policy in settings.policies : policy => role }]...)
  role       = aws_iam_role.main[each.value].name
  policy_arn = "arn:${data.aws_partition.current.partition}:iam::aws:policy/${each.key}"
}

resource "aws_iam_role_policy" "backups" {
  name = "backups"
  role = aws_iam_role.main["backups"].name
  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [
      { Effect = "Allow", Action = ["s3:ListBucket"], Resource = aws_s3_bucket.backups.arn },
      { Effect = "Allow", Action = ["s3:GetObject", "s3:PutObject", "s3:DeleteObject"], Resource = "${aws_s3_bucket.backups.arn}/${var.environment}/*" },
    ]
  })
}

resource "aws_eks_pod_identity_association" "warren" {
  # The second account belongs to the green release of a blue/green pair.
  for_each        = toset(["warren", "warren-green"])
  cluster_name    = aws_eks_cluster.main.name
  namespace       = local.name
  service_account = each.key
  role_arn        = aws_iam_role.main["backups"].arn
}
