package main

import (
	"regexp"
	"slices"
	"strings"

	"github.com/alecthomas/kong"
)

// negative matches a negative number, which the library would interpret as a flag.
var negative = regexp.MustCompile(`^-\.?[0-9]`)

// reorderArguments brings a command line into the order that the library requires: the names of commands, their flags,
// and the other arguments. Users can therefore write flags before the command, and negative numbers as arguments.
func reorderArguments(root *kong.Node, args []string) []string {
	var names, flags, rest []string
	node := root
	number := false
	for len(args) > 0 && args[0] != "--" {
		arg := args[0]
		next := slices.IndexFunc(node.Children, func(c *kong.Node) bool { return c.Name == arg && len(rest) == 0 })
		switch {
		case next >= 0:
			node = node.Children[next]
			names = append(names, arg)
		case negative.MatchString(arg):
			number = true
			rest = append(rest, arg)
		case !strings.HasPrefix(arg, "-") || arg == "-":
			rest = append(rest, arg)
		default:
			flags = append(flags, arg)
			if takesValue(node, arg) && len(args) > 1 {
				args = args[1:]
				flags = append(flags, args[0])
			}
		}
		args = args[1:]
	}

	if number || len(args) > 0 {
		rest = slices.Concat([]string{"--"}, rest, args[min(1, len(args)):])
	}
	return slices.Concat(names, flags, rest)
}

// takesValue reports whether the argument after a flag is its value. The flag may come before its command.
func takesValue(node *kong.Node, flag string) bool {
	name, ok := strings.CutPrefix(flag, "--")
	if !ok || strings.Contains(name, "=") {
		return false
	}

	for _, f := range node.Flags {
		if f.Name == name {
			return !f.IsBool() && !f.IsCounter()
		}
	}
	return slices.ContainsFunc(node.Children, func(c *kong.Node) bool { return takesValue(c, flag) })
}
