// Package commands tests that the commands, the settings and the endpoints of a running node do what their
// documentation says. It contains only tests.
package commands
