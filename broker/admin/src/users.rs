//! The gRPC service `Users`, which manages users, their permissions and their limits.

use std::sync::Arc;

use tonic::{Request, Response, Status};
use warren_broker_core::definitions::{
    PermissionRow, TopicPermissionKey, TopicPermissionRow, UserLimits,
};
use warren_broker_core::operations::users::{self, Secret};
use warren_broker_core::topology::Topology;

use super::access::who;
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::users_server::Users;
use warren_runtime::broker::Broker;
use warren_runtime::cluster::unreachable_nodes;

pub(super) struct Service {
    pub(super) broker: Arc<Broker>,
}

#[tonic::async_trait]
impl Users for Service {
    async fn add_user(
        &self,
        request: Request<proto::AddUserRequest>,
    ) -> Result<Response<proto::AddUserResponse>, Status> {
        let who = who(&request)?;
        let proto::AddUserRequest {
            name,
            password,
            tags,
            without_password,
            password_hash,
        } = request.into_inner();
        let secret = if !password_hash.is_empty() {
            let hashed = Secret::hashed(None, &password_hash);
            hashed.map_err(|why| Status::invalid_argument(why.to_string()))?
        } else if without_password {
            Secret::none()
        } else {
            self.broker.hash_password(password).await?
        };
        // The caller may have lost its rights while the password waited to be hashed.
        who.check()?;
        let change = |topology: &Topology| users::add(topology, &name, &secret, &tags);
        self.broker.change(change).await?;
        tracing::info!(user = ?name, ?tags, %who, "user added");
        Ok(Response::new(proto::AddUserResponse {}))
    }

    async fn change_password(
        &self,
        request: Request<proto::ChangePasswordRequest>,
    ) -> Result<Response<proto::ChangePasswordResponse>, Status> {
        let who = who(&request)?;
        let proto::ChangePasswordRequest {
            name,
            password,
            disconnect,
            clear,
        } = request.into_inner();
        let secret = if clear {
            Secret::none()
        } else {
            self.broker.hash_password(password).await?
        };
        // The caller may have lost its rights while the password waited to be hashed.
        who.check()?;
        let change =
            |topology: &Topology| users::set_password(topology, &name, &secret, disconnect);
        self.broker.change(change).await?;
        tracing::info!(user = ?name, disconnect, %who, "password changed");
        Ok(Response::new(proto::ChangePasswordResponse {
            unreachable_nodes: unreachable_nodes(&self.broker),
        }))
    }

    async fn delete_user(
        &self,
        request: Request<proto::DeleteUserRequest>,
    ) -> Result<Response<proto::DeleteUserResponse>, Status> {
        let who = who(&request)?;
        let name = request.into_inner().name;
        if self.broker.topology().user(&name).is_none() {
            return Err(Status::not_found(format!("no user '{name}'")));
        }
        let left = |topology: &Topology| users::delete(topology, &name);
        self.broker.delete(left).await?;
        tracing::info!(user = ?name, %who, "user deleted");
        Ok(Response::new(proto::DeleteUserResponse {
            unreachable_nodes: unreachable_nodes(&self.broker),
        }))
    }

    async fn list_users(
        &self,
        request: Request<proto::ListUsersRequest>,
    ) -> Result<Response<proto::ListUsersResponse>, Status> {
        who(&request)?;
        let topology = self.broker.topology();
        let mut users: Vec<_> = topology
            .users()
            .map(|user| proto::User {
                name: user.name.to_string(),
                tags: user.row.tags.clone(),
                has_password: !user.row.password_hash.is_empty(),
                limits: Some(proto::UserLimits {
                    max_connections: user.row.limits.connections_max,
                    max_channels: user.row.limits.channels_max,
                    quotas: super::quotas::shown(user.row.limits.quotas),
                }),
            })
            .collect();
        users.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(Response::new(proto::ListUsersResponse { users }))
    }

    async fn set_tags(
        &self,
        request: Request<proto::SetTagsRequest>,
    ) -> Result<Response<proto::SetTagsResponse>, Status> {
        let who = who(&request)?;
        let proto::SetTagsRequest { name, tags } = request.into_inner();
        let change = |topology: &Topology| users::set_tags(topology, &name, &tags);
        self.broker.change(change).await?;
        tracing::info!(user = ?name, ?tags, %who, "user tags set");
        Ok(Response::new(proto::SetTagsResponse {
            unreachable_nodes: unreachable_nodes(&self.broker),
        }))
    }

    async fn set_user_limits(
        &self,
        request: Request<proto::SetUserLimitsRequest>,
    ) -> Result<Response<proto::SetUserLimitsResponse>, Status> {
        let who = who(&request)?;
        let proto::SetUserLimitsRequest { name, limits } = request.into_inner();
        let limits = limits.unwrap_or_default();
        let limits = UserLimits {
            connections_max: limits.max_connections,
            channels_max: limits.max_channels,
            quotas: super::quotas::parse(limits.quotas)?,
        };
        let change = |topology: &Topology| users::set_limits(topology, &name, limits);
        self.broker.change(change).await?;
        tracing::info!(
            user = ?name, max_connections = limits.connections_max,
            max_channels = limits.channels_max, %who, "user limits set"
        );
        Ok(Response::new(proto::SetUserLimitsResponse {}))
    }

    async fn set_permissions(
        &self,
        request: Request<proto::SetPermissionsRequest>,
    ) -> Result<Response<proto::SetPermissionsResponse>, Status> {
        let who = who(&request)?;
        let Some(permission) = request.into_inner().permission else {
            return Err(Status::invalid_argument(
                "missing required field `permission`",
            ));
        };
        let proto::Permission {
            user,
            vhost,
            configure,
            write,
            read,
        } = permission;
        let row = PermissionRow {
            configure,
            write,
            read,
        };
        let change = |topology: &Topology| users::set_permission(topology, &user, &vhost, &row);
        self.broker.change_patterns(change).await?;
        tracing::info!(
            ?user, ?vhost, configure = row.configure, write = row.write, read = row.read, %who,
            "permissions set"
        );
        Ok(Response::new(proto::SetPermissionsResponse {
            unreachable_nodes: unreachable_nodes(&self.broker),
        }))
    }

    async fn clear_permissions(
        &self,
        request: Request<proto::ClearPermissionsRequest>,
    ) -> Result<Response<proto::ClearPermissionsResponse>, Status> {
        let who = who(&request)?;
        let proto::ClearPermissionsRequest { user, vhost } = request.into_inner();
        let change = |topology: &Topology| users::clear_permission(topology, &user, &vhost);
        self.broker.change(change).await?;
        tracing::info!(?user, ?vhost, %who, "permissions cleared");
        Ok(Response::new(proto::ClearPermissionsResponse {
            unreachable_nodes: unreachable_nodes(&self.broker),
        }))
    }

    async fn list_permissions(
        &self,
        request: Request<proto::ListPermissionsRequest>,
    ) -> Result<Response<proto::ListPermissionsResponse>, Status> {
        who(&request)?;
        let wanted = request.into_inner();
        let topology = self.broker.topology();
        let is_wanted = |wanted: &str, found: &str| wanted.is_empty() || wanted == found;
        let mut permissions: Vec<_> = topology
            .all_grants()
            .filter(|(user, vhost, _)| {
                is_wanted(&wanted.user, user) && is_wanted(&wanted.vhost, vhost)
            })
            .filter_map(|(user, vhost, grants)| {
                let row = &grants.permission()?.row;
                Some(proto::Permission {
                    user: user.to_string(),
                    vhost: vhost.to_string(),
                    configure: row.configure.clone(),
                    write: row.write.clone(),
                    read: row.read.clone(),
                })
            })
            .collect();
        permissions.sort_unstable_by(|a, b| (&a.user, &a.vhost).cmp(&(&b.user, &b.vhost)));
        Ok(Response::new(proto::ListPermissionsResponse {
            permissions,
        }))
    }

    async fn set_topic_permission(
        &self,
        request: Request<proto::SetTopicPermissionRequest>,
    ) -> Result<Response<proto::SetTopicPermissionResponse>, Status> {
        let who = who(&request)?;
        let permission = request.into_inner().permission.unwrap_or_default();
        let row = TopicPermissionRow {
            write: permission.write.clone(),
            read: permission.read.clone(),
        };
        let key = topic_key(&permission);
        let change = |topology: &Topology| users::set_topic_permission(topology, key, &row);
        self.broker.change_patterns(change).await?;
        tracing::info!(
            user = permission.user, vhost = permission.vhost, exchange = ?permission.exchange,
            write = row.write, read = row.read, %who, "topic permission set"
        );
        Ok(Response::new(proto::SetTopicPermissionResponse {
            unreachable_nodes: unreachable_nodes(&self.broker),
        }))
    }

    async fn clear_topic_permission(
        &self,
        request: Request<proto::ClearTopicPermissionRequest>,
    ) -> Result<Response<proto::ClearTopicPermissionResponse>, Status> {
        let who = who(&request)?;
        let proto::ClearTopicPermissionRequest {
            user,
            vhost,
            exchange,
        } = request.into_inner();
        let key = TopicPermissionKey {
            user: &user,
            vhost: &vhost,
            exchange: exchange.as_bytes(),
        };
        let change = |topology: &Topology| users::clear_topic_permission(topology, key);
        self.broker.change(change).await?;
        tracing::info!(?user, ?vhost, ?exchange, %who, "topic permission cleared");
        Ok(Response::new(proto::ClearTopicPermissionResponse {}))
    }

    async fn list_topic_permissions(
        &self,
        request: Request<proto::ListTopicPermissionsRequest>,
    ) -> Result<Response<proto::ListTopicPermissionsResponse>, Status> {
        who(&request)?;
        let wanted = request.into_inner();
        let topology = self.broker.topology();
        let is_wanted = |wanted: &str, found: &str| wanted.is_empty() || wanted == found;
        let grants = topology.all_grants().filter(|(user, vhost, _)| {
            is_wanted(&wanted.user, user) && is_wanted(&wanted.vhost, vhost)
        });
        let permissions = grants.flat_map(|(user, vhost, grants)| {
            grants
                .topics()
                .map(|(exchange, permission)| proto::TopicPermission {
                    user: user.to_string(),
                    vhost: vhost.to_string(),
                    exchange: exchange.to_text(),
                    write: permission.row.write.clone(),
                    read: permission.row.read.clone(),
                })
        });
        let mut permissions: Vec<_> = permissions.collect();
        permissions.sort_unstable_by(|a, b| {
            (&a.user, &a.vhost, &a.exchange).cmp(&(&b.user, &b.vhost, &b.exchange))
        });
        Ok(Response::new(proto::ListTopicPermissionsResponse {
            permissions,
        }))
    }
}

fn topic_key(permission: &proto::TopicPermission) -> TopicPermissionKey<'_> {
    TopicPermissionKey {
        user: &permission.user,
        vhost: &permission.vhost,
        exchange: permission.exchange.as_bytes(),
    }
}
