package install

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"regexp"
	"slices"
	"strings"
)

// group is the content of the file group.yaml.
type group struct {
	ID string `yaml:"id"` // random, so that Unpack recognizes the bundles of another group
	// Generation increases whenever a bundle changes, so that Unpack recognizes an older bundle.
	Generation  int       `yaml:"generation"`
	Patroni     bool      `yaml:"patroni"`
	ServerNames []string  `yaml:"server-names,omitempty"`
	Machines    []Machine `yaml:"machines"`

	shared          shared // from sharedFile
	templateVersion int    // from versionFile
}

// Machine is a machine with one node.
type Machine struct {
	Name    string `yaml:"name"`
	Address string `yaml:"address"` // an IP address, or without Patroni also a host name
	Number  uint64 `yaml:"node-id"`
	Added   bool   `yaml:"added,omitempty"` // it is not one of the first members, and so joins the group
}

// At returns the machine's address with a port.
func (m Machine) At(port string) string { return net.JoinHostPort(m.Address, port) }

// HasHostName reports whether the address is a host name.
func (m Machine) HasHostName() bool { return !m.ip().IsValid() }

// Network returns the network that has only the machine's IP address.
func (m Machine) Network() string { return netip.PrefixFrom(m.ip(), m.ip().BitLen()).String() }

func (m Machine) ip() netip.Addr {
	ip, _ := netip.ParseAddr(m.Address)
	return ip
}

func (m Machine) isLoopback() bool { return m.ip().IsLoopback() || m.Address == "localhost" }

const label = `[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?`

var (
	machineName = regexp.MustCompile(`^` + label + `$`)
	hostName    = regexp.MustCompile(`^` + label + `(?:\.` + label + `)*$`)
	// endsInNumber matches a mistyped IPv4 address, such as 10.0.0.256.
	endsInNumber = regexp.MustCompile(`(?:^|\.)[0-9]+$`)
)

// parseAddress returns the usual spelling of an IP address or a host name.
func parseAddress(text string) (string, error) {
	ip, err := netip.ParseAddr(text)
	if err != nil {
		name := strings.ToLower(text)
		if !hostName.MatchString(name) || endsInNumber.MatchString(name) {
			return "", fmt.Errorf("%q is neither an IP address nor a host name. Write it without a port or brackets", text)
		}
		return name, nil
	}

	ip = ip.Unmap()
	if ip.Zone() != "" || !(ip.IsGlobalUnicast() || ip.IsLoopback()) {
		return "", fmt.Errorf("%s is not the address of a machine. Use the address at which the others reach it", text)
	}
	return ip.String(), nil
}

// add adds the machines in arguments of the form NAME=ADDRESS, and returns those that are new.
func (g *group) add(arguments []string) (added []Machine, err error) {
	hasBegun := len(g.Machines) > 0
	var named []string
	for _, argument := range arguments {
		name, text, ok := strings.Cut(argument, "=")
		if !ok {
			return nil, fmt.Errorf("%q is not NAME=ADDRESS. Write a machine as in db1=10.0.0.1", argument)
		}
		address, err := parseAddress(text)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
		if slices.Contains(named, name) {
			return nil, fmt.Errorf("the name %s occurs twice. Give each machine its own name", name)
		}
		named = append(named, name)

		if i := slices.IndexFunc(g.Machines, func(m Machine) bool { return m.Name == name }); i >= 0 {
			if known := g.Machines[i].Address; known != address {
				return nil, fmt.Errorf("%s already has the address %s. Give a new machine a new name", name, known)
			}
			continue
		}

		m := Machine{Name: name, Address: address, Number: g.nextNumber(), Added: hasBegun}
		g.Machines = append(g.Machines, m)
		added = append(added, m)
	}
	return added, g.check()
}

func (g *group) nextNumber() uint64 {
	highest := uint64(0)
	for _, m := range g.Machines {
		highest = max(highest, m.Number)
	}
	return highest + 1
}

// check checks the list of machines, which an operator may also have edited.
func (g *group) check() error {
	if len(g.Machines) == 0 {
		return errors.New("there are no machines. Name them as in db1=10.0.0.1 db2=10.0.0.2 db3=10.0.0.3")
	}
	if g.Patroni && len(g.Machines) == 1 {
		return errors.New("a failover needs more than one machine. Name three, or omit --patroni")
	}

	for i, m := range g.Machines {
		if !machineName.MatchString(m.Name) {
			return fmt.Errorf("%q is not a valid name. Use up to 63 lower-case letters, digits and hyphens", m.Name)
		}
		if m.Number == 0 {
			return fmt.Errorf("%s has no node-id in %s. Copy it from that machine's settings", m.Name, groupFile)
		}
		if _, err := parseAddress(m.Address); err != nil {
			return fmt.Errorf("%s: %w", m.Name, err)
		}
		if g.Patroni && m.HasHostName() {
			return fmt.Errorf("%s: %q is a host name, but pg_hba needs IP addresses. Use the machine's IP address",
				m.Name, m.Address)
		}

		for _, other := range g.Machines[:i] {
			switch {
			case other.Name == m.Name || other.Number == m.Number:
				return fmt.Errorf("%s and %s have the same name or node-id. Correct %s", other.Name, m.Name, groupFile)
			case other.Address == m.Address:
				return fmt.Errorf("%s and %s both have the address %s. Correct one of them", other.Name, m.Name, m.Address)
			case other.isLoopback() != m.isLoopback():
				return fmt.Errorf("%s and %s cannot reach each other, because one has a loopback address. Correct it",
					other.Name, m.Name)
			}
		}
	}
	return nil
}

// addServerNames adds names for server.crt, and reports whether any of them is new.
func (g *group) addServerNames(names []string) (changed bool, err error) {
	for _, text := range names {
		name, err := parseAddress(text)
		if err != nil {
			return false, fmt.Errorf("--server-name: %w", err)
		}
		if !slices.Contains(g.ServerNames, name) {
			g.ServerNames = append(g.ServerNames, name)
			changed = true
		}
	}
	return changed, nil
}
