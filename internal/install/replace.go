package install

import (
	"crypto/hmac"
	"crypto/pbkdf2"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"maps"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/raftproxy/raftproxy/internal/sys/durable"
)

// This file contains the parts of Init and Unpack that replace all secrets of a running group. They do so by switching
// the group to a newly created group directory.

// passwordScript is the name of an SQL script that sets the new passwords in PostgreSQL. The script changes nothing on
// a standby, so the operator can run it on all servers without knowing which one is the primary.
const (
	passwordScript       = "new-passwords.sql"
	passwordScriptFormat = `\set ON_ERROR_STOP on
SELECT pg_is_in_recovery() AS standby \gset
\if :standby
\echo This server is a standby, and gets the passwords from the primary.
\else
BEGIN;
SET LOCAL synchronous_commit = local;
%sCOMMIT;
\endif
`
)

// writePasswordScript writes passwordScript. The script contains SCRAM verifiers instead of plain passwords, because
// PostgreSQL may log its statements.
func (f groupDir) writePasswordScript(g *group) error {
	passwords, err := f.passwords(g)
	if err != nil {
		return err
	}

	var statements strings.Builder
	for _, role := range g.roleNames() {
		verifier, err := scramVerifier(passwords[role])
		if err != nil {
			return err
		}
		fmt.Fprintf(&statements, "ALTER ROLE %s PASSWORD '%s';\n", role, verifier)
	}
	return durable.WriteFile(f.path(passwordScript), fmt.Appendf(nil, passwordScriptFormat, &statements), secretMode)
}

// scramVerifier returns the SCRAM verifier for a password, in the format that PostgreSQL stores (RFC 5803). The
// password must be ASCII.
func scramVerifier(password string) (string, error) {
	const iterations = 4096 // PostgreSQL's default
	salt := []byte(rand.Text())
	salted, err := pbkdf2.Key(sha256.New, password, salt, iterations, sha256.Size)
	if err != nil {
		return "", err
	}

	key := func(name string) []byte {
		mac := hmac.New(sha256.New, salted)
		mac.Write([]byte(name))
		return mac.Sum(nil)
	}
	stored := sha256.Sum256(key("Client Key"))
	text := base64.StdEncoding.EncodeToString
	return fmt.Sprintf("SCRAM-SHA-256$%d:%s$%s:%s", iterations, text(salt), text(stored[:]), text(key("Server Key"))), nil
}

// hasNewSecrets reports whether m's bundle comes from a different group directory than the installed bundle. installed
// is nil if no bundle is installed.
func (m *manifest) hasNewSecrets(installed *manifest) bool {
	return installed != nil && installed.Group != m.Group
}

// startAgain is the advice to give if the new directory contains a mistake. Starting over is still possible at that
// point, because PostgreSQL gets the new passwords only after all machines have accepted their bundles.
const startAgain = "correct the earlier directory, delete the new directory, and repeat init --replace-secrets, " +
	"and then unpack on all machines"

// checkSameNode returns an error if the new manifest m and the installed manifest disagree about this machine. They can
// disagree because the operator may have written groupFile by hand.
func (m *manifest) checkSameNode(installed *manifest) error {
	was, now := installed.Machine, m.Machine
	becomesFirst := was.Added && !now.Added // the reverse is the result of a removal
	if m.Patroni == installed.Patroni && now.Number == was.Number && now.Witness == was.Witness && !becomesFirst {
		return nil
	}
	return fmt.Errorf("the new %s must have patroni: %t, and for %s node-id: %d, added: %t and witness: %t. "+
		"To continue, %s", groupFile, installed.Patroni, was.Name, was.Number, was.Added, was.Witness, startAgain)
}

// actionForNewSecrets returns the action for a settings file when the secrets are replaced. Only the passwords in the
// file may change. The reason is that the old directory may have been lost, and the new directory may lack a setting
// such as table-role. Replacing the file would then drop that setting.
//
// If the operator has edited the file, the operator must change the passwords in it by hand.
func actionForNewSecrets(existing, content []byte, edited bool) Action {
	had, err := flatten(existing)
	if err != nil {
		return conflicts
	}
	gets, err := flatten(content)
	if err != nil {
		return conflicts
	}
	isPassword := func(path string) bool { return strings.HasSuffix(path, "password") }

	if edited {
		for path, password := range gets {
			if old, ok := had[path]; ok && isPassword(path) && old != password {
				return conflicts
			}
		}
		return Kept
	}

	// The bootstrap section may change too, because Patroni only reads it when it creates the cluster.
	mayChange := func(path, _ string) bool { return isPassword(path) || strings.HasPrefix(path, "/bootstrap/") }
	maps.DeleteFunc(had, mayChange)
	maps.DeleteFunc(gets, mayChange)
	if maps.Equal(had, gets) {
		return Replaced
	}
	return conflicts
}

// flatten returns the values in a YAML file by their paths, such as /restapi/authentication/password.
func flatten(text []byte) (map[string]string, error) {
	values := map[string]string{}
	var walk func(path string, value any)
	walk = func(path string, value any) {
		section, isSection := value.(map[string]any)
		if !isSection {
			values[path] = fmt.Sprint(value)
		}
		for name, inner := range section {
			walk(path+"/"+name, inner)
		}
	}

	var all map[string]any
	err := yaml.Unmarshal(text, &all)
	walk("", all)
	return values, err
}
