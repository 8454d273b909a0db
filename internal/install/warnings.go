package install

import (
	"fmt"
	"os"
	"slices"
	"strings"
)

// warnings returns warnings about likely mistakes in a directory that Init has accepted. added lists the machines that
// this run of Init has added.
func (f groupDir) warnings(g *group, added []Machine) []string {
	return slices.Concat(
		g.machineWarnings(added), g.sharedWarnings(), f.passwordWarnings(g), f.serverWarnings(g), f.bundleWarnings(g))
}

// spellingWarnings returns a warning if the directory has a settings.yml, which is probably meant to be settings.yaml
// (sharedFile). That mistake is easy to make, because Patroni's file is named config.yml.
func (f groupDir) spellingWarnings() []string {
	misspelled := f.path("settings.yml")
	if _, err := os.Stat(misspelled); err != nil {
		return nil
	}
	return []string{misspelled + " is ignored. Move its settings to " + sharedFile + ", and run raftproxy init again"}
}

// sharedWarnings returns a warning for each shared setting that contains the address of one particular machine.
func (g *group) sharedWarnings() (all []string) {
	settings, _ := flatten(g.shared.text)
	for _, name := range []string{"listen", "listen-standby", "metrics-listen", "raft-listen", "admin", "etcd-url"} {
		for _, m := range g.Machines {
			if len(g.Machines) > 1 && !m.isLoopback() && strings.Contains(settings["/"+name], m.At("")) {
				all = append(all, fmt.Sprintf("%s: %s has the address of %s, which the other machines cannot use. "+
					"Use 0.0.0.0, or edit each machine's own settings", sharedFile, name, m.Name))
			}
		}
	}
	return all
}

func (g *group) machineWarnings(added []Machine) (all []string) {
	if len(g.Machines) == 2 {
		stops := "the writes to the table"
		if g.Patroni {
			stops = "the primary, even if it is the standby's machine"
		}
		all = append(all, "with two machines, the loss of either stops "+stops+". Add a third. "+
			"With --witness NAME=ADDRESS, it needs no PostgreSQL")
	}

	if first := g.where(func(m Machine) bool { return !m.Added }); len(first) == 1 && len(g.Machines) > 1 {
		all = append(all, first[0].Name+" is the only first member, so it would start a second group after a rebuild. "+
			"Once the other machines have joined, add \"added: true\" to its entry in "+groupFile+", and run init again")
	}
	if g.losesFirstMembers {
		all = append(all, "a first member is removed, so all machines now count as added, and none can start a new group. "+
			"If the group has never run, delete that entry and each \"added: true\" in "+groupFile)
	}

	for _, m := range added {
		if slices.ContainsFunc(g.removed, func(old Machine) bool { return old.Name == m.Name }) {
			all = append(all, fmt.Sprintf("%s was removed, and is now added again, as node %d. "+
				"If that is a mistake, delete its new entry in %s, and run init again", m.Name, m.Number, groupFile))
		}
		if m.Witness && !g.Patroni && !slices.Contains(g.shared.names, "upstream") {
			all = append(all, m.Name+" has no PostgreSQL at 127.0.0.1:5432, so its node will refuse clients, and report a "+
				"problem. Set upstream for it, or in "+sharedFile+" for all nodes")
		}
	}
	return all
}

// passwordWarnings returns a warning for each password that begins or ends with a space, which is easy to overlook.
func (f groupDir) passwordWarnings(g *group) (all []string) {
	passwords, _ := f.passwords(g) // Init has checked them
	for _, name := range g.passwordNames() {
		if password := passwords[name]; password != strings.TrimSpace(password) {
			all = append(all, f.path(passwordsDir, name)+" begins or ends with a space, which is part of the password "+
				"in the bundles. If that is a mistake, correct the file, and run raftproxy init again")
		}
	}
	return all
}

// serverWarnings warns about hosts for which the shared server certificate is not valid. Init does not renew that
// certificate automatically, because logins with channel binding would fail until all machines had the new certificate.
func (f groupDir) serverWarnings(g *group) []string {
	if !g.Patroni {
		return nil
	}
	hosts := slices.Clone(g.ServerNames)
	for _, m := range g.Machines {
		hosts = append(hosts, m.Address)
	}

	missing := slices.DeleteFunc(hosts, func(host string) bool { return !f.lacks(Server, Machine{}, host) })
	if len(missing) == 0 {
		return nil
	}
	return []string{fmt.Sprintf("server.crt is not valid for %s, which matters only to clients with sslmode=verify-full. "+
		"For them, run raftproxy init --renew server", strings.Join(missing, " and "))}
}

// bundleWarnings warns about each machine that still has a bundle but is no longer listed in groupFile. Deleting a
// machine's entry is unsafe in a running group. It can shorten the list of initial members, and a machine that is added
// later could reuse the deleted member's number.
func (f groupDir) bundleWarnings(g *group) (all []string) {
	entries, _ := os.ReadDir(string(f))
	for _, entry := range entries {
		name, isBundle := strings.CutSuffix(entry.Name(), ".tar")
		if !isBundle || g.named(name) != nil {
			continue
		}
		if b, err := ReadBundle(f.path(entry.Name())); err == nil && b.manifest.Machine.Name == name {
			all = append(all, fmt.Sprintf("%s no longer lists %s. If it was a member, restore its entry, and mark it as "+
				"removed (see %s). Otherwise delete %s", groupFile, name, removalSteps, f.path(entry.Name())))
		}
	}
	return all
}
