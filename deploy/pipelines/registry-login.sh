#!/bin/sh
# Logs Docker in to the registry of $REGISTRY, with $LOGIN and $TOKEN.
#
# A password of Amazon ECR lasts twelve hours, so it cannot be stored. For ECR, LOGIN and TOKEN are
# an access key's ID and secret, from which the AWS CLI gets a new password.
set -eu
host=${REGISTRY%%/*}
case $host in
*.dkr.ecr.*.amazonaws.com)
    region=${host#*.dkr.ecr.}
    TOKEN=$(AWS_ACCESS_KEY_ID=$LOGIN AWS_SECRET_ACCESS_KEY=$TOKEN aws ecr get-login-password --region "${region%%.*}")
    LOGIN=AWS
    ;;
esac
printf %s "$TOKEN" | docker login --username "$LOGIN" --password-stdin "$host"
