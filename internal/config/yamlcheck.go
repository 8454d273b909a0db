package config

import (
	"bytes"
	"errors"
	"strings"

	"github.com/alecthomas/kong"
)

// CheckYAML returns an error if a node would refuse a file with this text. It ignores the environment, because a
// service does not have the operator's.
func CheckYAML(text []byte) error {
	var file File
	resolver, err := file.Load(bytes.NewReader(text))
	if err != nil {
		return err
	}

	var settings Settings
	if err := parseWithoutEnvironment(&settings, nil, kong.Resolvers(resolver)); err != nil {
		return errors.New(Plain(err))
	}

	lines := file.Errors(nil)
	for _, problem := range settings.Check() {
		lines = append(lines, settings.Conceal(problem).String())
	}
	return joinLines(lines)
}

// CheckPartialYAML is like CheckYAML for a part of a file. It only checks each setting on its own.
func CheckPartialYAML(text []byte) error {
	var file File
	if _, err := file.Load(bytes.NewReader(text)); err != nil {
		return err
	}
	lines := file.Errors(nil)
	for i := range lines {
		lines[i] = strings.TrimPrefix(lines[i], file.name+": ") // the caller knows the real name
	}
	return joinLines(lines)
}

func joinLines(lines []string) error {
	if len(lines) == 0 {
		return nil
	}
	return errors.New(strings.Join(lines, "; "))
}

func parseWithoutEnvironment(settings *Settings, args []string, options ...kong.Option) error {
	parser, err := kong.New(settings, append(options, kong.Exit(func(int) {}), Values)...)
	if err != nil {
		return err
	}
	for _, flag := range parser.Model.Flags {
		flag.Envs, flag.Tag.Envs = nil, nil
	}
	_, err = parser.Parse(args)
	return err
}
