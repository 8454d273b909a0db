package install

import (
	"bytes"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"syscall"

	"go.yaml.in/yaml/v3"

	"github.com/raftproxy/raftproxy/internal/sys/durable"
)

const (
	groupFile   = "group.yaml"
	groupHeader = "# The machines of a raftproxy group. \"raftproxy init\" maintains this file.\n"

	// versionFile has the version of the templates with which the folder was created. A folder keeps the values of its
	// version, because a changed bundle would conflict with the operator's edits. The version is not in groupFile,
	// where an earlier program would refuse it.
	versionFile     = "template-version"
	newestTemplates = 2

	secretMode fs.FileMode = 0o600
)

// Request has the arguments of Init.
type Request struct {
	Dir         string
	Patroni     bool     // only a new group needs it
	Machines    []string // as NAME=ADDRESS; known machines may be repeated or omitted
	ServerNames []string // further names for the certificate Server
	Renew       []string // Members, Etcd or Server
}

// Result describes the folder after Init.
type Result struct {
	Created  bool // the group is new
	Changed  bool // the bundles were written
	Patroni  bool
	Machines []Machine
	Added    []Machine // the machines that an existing group has gained
	Warnings []string
}

// BundlePath returns the file with the bundle of a machine.
func BundlePath(dir string, m Machine) string { return filepath.Join(dir, m.Name+".tar") }

// Refusal is an error after which nothing was changed.
type Refusal struct{ error }

func (r Refusal) Unwrap() error { return r.error }

// Init creates or updates the folder of a group. It keeps all secrets, except the certificates that r renews. After an
// error other than a Refusal, the same call completes the work.
func Init(r Request) (Result, error) {
	f := folder(filepath.Clean(r.Dir))
	g, err := f.readGroup()
	if err != nil {
		return Result{}, Refusal{err}
	}
	created := g == nil
	if created {
		g = &group{ID: rand.Text(), Patroni: r.Patroni, templateVersion: newestTemplates}
	}

	known := slices.Clone(g.Machines)
	var warnings []string
	added, err := g.apply(r, created)
	if err == nil && !created {
		warnings, err = f.checkSecrets(g, known)
	}
	if err == nil && !created {
		err = f.readShared(g)
	}
	if err != nil {
		return Result{}, Refusal{err}
	}

	result := Result{Created: created, Patroni: g.Patroni, Machines: g.Machines, Warnings: warnings}
	if created {
		result.Changed = true
		return result, f.create(g)
	}
	result.Added = added
	result.Changed, err = f.update(g, added, r.Renew)
	return result, err
}

// readGroup returns nil if the folder is missing or empty.
func (f folder) readGroup() (*group, error) {
	text, err := os.ReadFile(f.path(groupFile))
	if errors.Is(err, fs.ErrNotExist) {
		if others, _ := os.ReadDir(string(f)); len(others) > 0 {
			return nil, fmt.Errorf("%s has files, but no %s. Restore that file, or choose another --dir", f, groupFile)
		}
		return nil, nil
	}
	if err != nil {
		return nil, err
	}

	g := new(group)
	if err := decodeStrictly(text, g); err != nil {
		return nil, errLost(fmt.Errorf("%s is damaged: %w", f.path(groupFile), err))
	}
	if g.ID == "" || len(g.Machines) == 0 {
		return nil, errLost(fmt.Errorf("%s lacks the id or the machines", f.path(groupFile)))
	}
	g.templateVersion, err = f.readTemplateVersion()
	return g, err
}

// readTemplateVersion returns 1 for a folder without versionFile.
func (f folder) readTemplateVersion() (int, error) {
	text, err := os.ReadFile(f.path(versionFile))
	if errors.Is(err, fs.ErrNotExist) {
		return 1, nil
	}
	if err != nil {
		return 0, err
	}

	version, err := strconv.Atoi(string(bytes.TrimSpace(text)))
	if err != nil {
		return 0, errLost(fmt.Errorf("%s has no number", f.path(versionFile)))
	}
	return version, nil
}

func decodeStrictly(text []byte, into any) error {
	decoder := yaml.NewDecoder(bytes.NewReader(text))
	decoder.KnownFields(true)
	return decoder.Decode(into)
}

// apply changes the group in memory as a request says, and returns the new machines.
func (g *group) apply(r Request, created bool) (added []Machine, err error) {
	if r.Patroni && !g.Patroni {
		return nil, fmt.Errorf("the group in %s was created without --patroni. Choose another --dir for a new group", r.Dir)
	}
	if created && len(r.Renew) > 0 {
		return nil, fmt.Errorf("the folder %s has no group to renew. Name the group's folder with --dir", r.Dir)
	}
	for _, kind := range r.Renew {
		if !slices.Contains(g.kinds(), kind) {
			return nil, fmt.Errorf("--renew: this group has no certificates %q. Choose from %q", kind, g.kinds())
		}
	}

	switch changed, err := g.addServerNames(r.ServerNames); {
	case err != nil:
		return nil, err
	case changed && !g.Patroni:
		return nil, errors.New("--server-name: only a group with Patroni gets a certificate for its servers. Omit the flag")
	case changed && !created && !slices.Contains(r.Renew, Server):
		return nil, errors.New("--server-name: a new name needs a new certificate. Add --renew server")
	}
	return g.add(r.Machines)
}

// create writes the folder of a new group under another name, and then renames it. So a folder is always complete.
func (f folder) create(g *group) error {
	parent := filepath.Dir(string(f))
	temporary, err := os.MkdirTemp(parent, filepath.Base(string(f))+".part")
	if err != nil {
		return Refusal{err}
	}
	defer func() { _ = os.RemoveAll(temporary) }()

	if err := folder(temporary).createSecrets(g); err != nil {
		return Refusal{err}
	}
	version := fmt.Appendln(nil, g.templateVersion)
	if err := durable.WriteFile(folder(temporary).path(versionFile), version, secretMode); err != nil {
		return Refusal{err}
	}
	if _, err := folder(temporary).update(g, g.Machines, nil); err != nil {
		return Refusal{err}
	}
	// Unlike os.Rename, this also replaces an empty directory.
	if err := syscall.Rename(temporary, string(f)); err != nil {
		return Refusal{fmt.Errorf("cannot create %s: %w. Name a new folder with --dir", f, err)}
	}
	return durable.SyncDir(parent)
}

// update issues certificates, and writes the bundles if they have changed.
func (f folder) update(g *group, added []Machine, renew []string) (changed bool, err error) {
	for _, kind := range g.kinds() {
		machines := added
		switch renews := slices.Contains(renew, kind); {
		case kind == Server && renews:
			machines = g.Machines[:1] // all machines share it
		case kind == Server:
			machines = nil // with another certificate on a new machine, channel binding would fail
		case renews:
			machines = g.Machines
		}

		for _, m := range machines {
			if err := f.issue(g, kind, m); err != nil {
				return false, err
			}
		}
	}

	if f.hasCurrentBundles(g) {
		return false, nil
	}
	g.Generation++
	return true, f.writeBundles(g)
}

func (f folder) hasCurrentBundles(g *group) bool {
	for _, m := range g.Machines {
		current, err := f.bundle(g, m)
		existing, _ := os.ReadFile(BundlePath(string(f), m))
		if err != nil || !bytes.Equal(existing, current) {
			return false
		}
	}
	return true
}

// writeBundles writes the list of machines first, so that no bundle has a generation that a later run uses again.
func (f folder) writeBundles(g *group) error {
	text, err := yaml.Marshal(g)
	if err != nil {
		return err
	}
	if err := durable.WriteFile(f.path(groupFile), append([]byte(groupHeader), text...), secretMode); err != nil {
		return err
	}

	for _, m := range g.Machines {
		archive, err := f.bundle(g, m)
		if err != nil {
			return err
		}
		if err := durable.WriteFile(BundlePath(string(f), m), archive, secretMode); err != nil {
			return err
		}
	}
	return nil
}
