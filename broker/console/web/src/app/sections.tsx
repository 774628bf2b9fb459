// The table of pages. It defines both the navigation and the first segment of each URL.

import {
  ArchiveIcon,
  ArrowLeftRightIcon,
  ArrowUpToLineIcon,
  BoxIcon,
  CableIcon,
  ClockIcon,
  CpuIcon,
  FileTextIcon,
  GaugeIcon,
  HeartPulseIcon,
  LayersIcon,
  type LucideIcon,
  PinIcon,
  PlugIcon,
  RouteIcon,
  ScrollTextIcon,
  ServerIcon,
  ShuffleIcon,
  SlidersHorizontalIcon,
  UserIcon,
  UsersIcon,
} from "lucide-preact";
import type { VNode } from "preact";
import { AuditPage } from "~/pages/audit/AuditPage";
import { ChannelPage } from "~/pages/clients/ChannelPage";
import { ChannelsPage } from "~/pages/clients/ChannelsPage";
import { ConnectionPage } from "~/pages/clients/ConnectionPage";
import { ConnectionsPage } from "~/pages/clients/ConnectionsPage";
import { ClusterPage } from "~/pages/cluster/ClusterPage";
import { NodePage } from "~/pages/cluster/NodePage";
import { BackupsPage } from "~/pages/definitions/BackupsPage";
import { DefinitionsPage } from "~/pages/definitions/DefinitionsPage";
import { ClientPage } from "~/pages/devices/ClientPage";
import { DevicesPage } from "~/pages/devices/DevicesPage";
import { RetainedPage } from "~/pages/devices/RetainedPage";
import { TracePage } from "~/pages/devices/TracePage";
import { ExchangePage } from "~/pages/exchanges/ExchangePage";
import { ExchangesPage } from "~/pages/exchanges/ExchangesPage";
import { LimitsPage } from "~/pages/limits/LimitsPage";
import { LinksPage } from "~/pages/links/LinksPage";
import { DelayedPage } from "~/pages/messages/DelayedPage";
import { DelayQueuePage } from "~/pages/messages/DelayQueuePage";
import { OverviewPage } from "~/pages/overview/OverviewPage";
import { PoliciesPage } from "~/pages/policies/PoliciesPage";
import { ProblemsPage } from "~/pages/problems/ProblemsPage";
import { QueuePage } from "~/pages/queues/QueuePage";
import { QueuesPage } from "~/pages/queues/QueuesPage";
import { RoutingPage } from "~/pages/routing/RoutingPage";
import { AccountPage } from "~/pages/users/AccountPage";
import { UserPage } from "~/pages/users/UserPage";
import { UsersPage } from "~/pages/users/UsersPage";
import { VhostPage } from "~/pages/vhosts/VhostPage";
import { VhostsPage } from "~/pages/vhosts/VhostsPage";
import { hasRole, type Role } from "~/state/session";

export interface Section {
  path: string;
  label: string;
  icon: LucideIcon;
  needs?: Role;
  /** Renders the page for the remaining segments of the URL. */
  page(segments: string[]): VNode;
}

export const NAVIGATION: Record<string, Section[]> = {
  "": [
    { path: "", label: "Overview", icon: GaugeIcon, page: () => <OverviewPage /> },
    { path: "problems", label: "Problems", icon: HeartPulseIcon, page: () => <ProblemsPage /> },
  ],
  Messaging: [
    {
      path: "queues",
      label: "Queues",
      icon: LayersIcon,
      page([vhost, name]) {
        if (!vhost || !name) return <QueuesPage />;
        // This internal queue has routing keys instead of topics, and cannot be purged.
        if (name === "amq.mqtt.retained") return <RetainedPage initialVhost={vhost} />;
        return <QueuePage vhost={vhost} name={name} />;
      },
    },
    {
      path: "exchanges",
      label: "Exchanges",
      icon: ShuffleIcon,
      page: ([vhost, name]) =>
        vhost && name ? <ExchangePage vhost={vhost} name={name} /> : <ExchangesPage />,
    },
    {
      path: "delayed",
      label: "Delayed messages",
      icon: ClockIcon,
      page: ([vhost, name]) =>
        vhost && name ? <DelayQueuePage vhost={vhost} name={name} /> : <DelayedPage />,
    },
    { path: "retained", label: "Retained messages", icon: PinIcon, page: () => <RetainedPage /> },
    { path: "routing", label: "Routing tester", icon: RouteIcon, page: () => <RoutingPage /> },
    {
      path: "policies",
      label: "Policies",
      icon: SlidersHorizontalIcon,
      page: () => <PoliciesPage />,
    },
    {
      path: "links",
      label: "Shovels and federation",
      icon: CableIcon,
      page: () => <LinksPage />,
    },
  ],
  Clients: [
    {
      path: "connections",
      label: "Connections",
      icon: PlugIcon,
      page: ([name]) => (name ? <ConnectionPage name={name} /> : <ConnectionsPage />),
    },
    {
      path: "channels",
      label: "Channels",
      icon: ArrowLeftRightIcon,
      page: ([name]) => (name ? <ChannelPage name={name} /> : <ChannelsPage />),
    },
    {
      path: "devices",
      label: "Devices",
      icon: CpuIcon,
      page([vhost, client_id, view]) {
        if (!vhost || !client_id) return <DevicesPage />;
        const View = view === "trace" ? TracePage : ClientPage;
        return <View vhost={vhost} client_id={client_id} />;
      },
    },
  ],
  Access: [
    {
      path: "users",
      label: "Users",
      icon: UsersIcon,
      needs: "administrator",
      page: ([name]) => (name ? <UserPage name={name} /> : <UsersPage />),
    },
    {
      path: "vhosts",
      label: "Virtual hosts",
      icon: BoxIcon,
      needs: "administrator",
      page: ([name]) => (name ? <VhostPage name={name} /> : <VhostsPage />),
    },
    { path: "limits", label: "Limits", icon: ArrowUpToLineIcon, page: () => <LimitsPage /> },
  ],
  Operations: [
    {
      path: "nodes",
      label: "Cluster",
      icon: ServerIcon,
      needs: "monitoring",
      page: ([name]) => (name ? <NodePage name={name} /> : <ClusterPage />),
    },
    {
      path: "definitions",
      label: "Definitions",
      icon: FileTextIcon,
      needs: "administrator",
      page: () => <DefinitionsPage />,
    },
    {
      path: "backups",
      label: "Backups",
      icon: ArchiveIcon,
      needs: "administrator",
      page: () => <BackupsPage />,
    },
    {
      path: "audit",
      label: "Audit log",
      icon: ScrollTextIcon,
      needs: "administrator",
      page: () => <AuditPage />,
    },
  ],
};

export const ALL_SECTIONS: Section[] = [
  ...Object.values(NAVIGATION).flat(),
  { path: "account", label: "Account", icon: UserIcon, page: () => <AccountPage /> },
];

export const mayOpen = (section: Section) => hasRole(section.needs ?? "management");
