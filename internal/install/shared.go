package install

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"regexp"
	"slices"

	"go.yaml.in/yaml/v3"

	"github.com/raftproxy/raftproxy/internal/config"
)

// sharedFile has the operator's settings for all nodes. It is optional.
const sharedFile = "settings.yaml"

// shared is the content of sharedFile.
type shared struct {
	source []byte // the unchanged file
	names  []string
	text   []byte // a block mapping, which can follow other settings
}

// derivedSettings returns the settings that Init derives from the list of machines and from the passwords. sharedFile
// must not contain them.
func (g *group) derivedSettings() []string {
	names := []string{"node-id", "peers", "join", "raft-address", "raft-tls-cert", "raft-tls-key"}
	if g.Patroni {
		names = append(names, "upstream", "upstream-password", "patroni-api", "etcd-listen")
	}
	return names
}

// needsLogin reports whether the shared settings have table-role, but not the password that it requires.
func (g *group) needsLogin() bool {
	return slices.Contains(g.shared.names, "table-role") && !slices.Contains(g.shared.names, "upstream-password")
}

// readShared sets g.shared, and checks the resulting settings of each machine.
func (f groupDir) readShared(g *group) error {
	name := f.path(sharedFile)
	text, err := os.ReadFile(name)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}

	g.shared, err = parseShared(text)
	if err != nil {
		return fmt.Errorf("%s: %w. Correct the file", name, err)
	}
	for _, setting := range g.shared.names {
		if slices.Contains(g.derivedSettings(), setting) {
			return fmt.Errorf("%s: init writes the setting %s for each machine. Remove it from the file", name, setting)
		}
	}

	// A directory from before loginTemplates keeps its bundles unchanged, unless its nodes need the password to start.
	if !g.Patroni && g.templateVersion < loginTemplates && g.needsLogin() {
		g.templateVersion = loginTemplates
		g.gainsLogin = true
	}

	passwords := map[string]string{} // a directory that is being replaced may have none
	for _, name := range g.passwordNames() {
		passwords[name] = "any"
	}
	for _, m := range g.Machines {
		files, err := g.settingsOf(m, passwords)
		if err != nil {
			return err
		}
		if err := config.CheckYAML(files[NodeSettings]); err != nil {
			return fmt.Errorf("%s: the node on %s would not start: %w. Correct the file", name, m.Name, err)
		}
	}
	return nil
}

func parseShared(text []byte) (s shared, err error) {
	s.source = text
	if err := config.CheckPartialYAML(text); err != nil {
		return s, err
	}

	var document yaml.Node
	if err := yaml.Unmarshal(text, &document); err != nil || len(document.Content) == 0 {
		return s, err
	}
	mapping := document.Content[0]
	for pair := range slices.Chunk(mapping.Content, 2) {
		s.names = append(s.names, pair[0].Value)
	}
	mapping.Style = 0 // without braces
	s.text, err = yaml.Marshal(mapping)
	return s, err
}

// mergeInto appends the shared settings to the settings argument, which holds the output of the template. If a setting
// occurs in both, mergeInto replaces the template's line with a comment, so that the shared setting takes effect.
func (s shared) mergeInto(settings []byte) []byte {
	if len(s.names) == 0 {
		return settings
	}
	for _, name := range s.names { // only derived settings have several lines
		line := regexp.MustCompile(`(?m)^` + regexp.QuoteMeta(name) + `: .*`)
		settings = line.ReplaceAllLiteral(settings, []byte("# "+name+" is set below."))
	}
	return slices.Concat(settings, []byte("\n# From "+sharedFile+" in the group's folder.\n"), s.text)
}
