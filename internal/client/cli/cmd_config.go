package cli

import (
	"cmp"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
)

// configEnvVar is the environment variable that holds the config file's path.
const configEnvVar = settings.EnvPrefix + "CONFIG"

// loadSettings resolves a command's settings from its flags, the environment and the config file.
func (a *app) loadSettings(cmd *cobra.Command) error {
	explicitPath := cmp.Or(a.configFlag, os.Getenv(configEnvVar))
	a.configFilePath = settings.FindConfigFile(explicitPath, os.LookupEnv)
	var err error
	if a.configFilePath != "" {
		a.parsedConfig, err = settings.ReadConfigFile(a.configFilePath, a.commandsForValidation())
		if err != nil {
			return &exitError{exitUsage, err}
		}
	}

	a.resolvedSettings, err = settings.Resolve(cmd, os.LookupEnv, a.parsedConfig)
	if err != nil {
		return &exitError{exitUsage, err}
	}
	return a.setLogLevel(cmd.Name())
}

// commandsForValidation returns a throwaway copy of all commands. A config file is validated by setting the
// flags of these copies, which leaves the running command's flags unchanged.
func (a *app) commandsForValidation() []*cobra.Command {
	other := &app{functions: a.functions}
	return allSubcommands(other.rootCommand())
}

// allSubcommands returns all subcommands of cmd, recursively and sorted by name. It omits the subcommands of
// `config`, such as `config worker`, because they only duplicate the flags of other commands.
func allSubcommands(cmd *cobra.Command) []*cobra.Command {
	var all []*cobra.Command
	byName := func(a, b *cobra.Command) int { return strings.Compare(a.Name(), b.Name()) }
	for _, sub := range slices.SortedFunc(slices.Values(cmd.Commands()), byName) {
		all = append(all, sub)
		if sub.Name() != configCommandName {
			all = append(all, allSubcommands(sub)...)
		}
	}
	return all
}

const configCommandName = "config"

func (a *app) configCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: configCommandName, Short: "Show the current settings and their sources",
		Long: `Show each setting's value and source, for all commands or for one command with
its flags. The sources are, from highest to lowest precedence:

  1. a flag                          --keep-for 2h
  2. the environment                 MILLRACE_KEEP_FOR=2h
  3. the command's config section    coordinator: {keep-for: 2h}
  4. the config file, top level      keep-for: 2h
  5. the default

--config or MILLRACE_CONFIG names the config file. Otherwise Millrace looks for
$XDG_CONFIG_HOME/millrace/config.yaml (by default in ~/.config), then for
/etc/millrace/config.yaml. Tokens and the contents of keys are never shown.`,
		Example: `  millrace config
  MILLRACE_SLOTS=2 millrace config worker --json
  millrace config coordinator --config cluster.yaml --keep-for 2h`,
		Args: cobra.NoArgs,
	}

	all := a.configurableCommands()
	for _, c := range all {
		c.cmd.Args = cobra.NoArgs
		c.cmd.Example = "  millrace config " + c.cmd.Name()
		c.cmd.RunE = func(*cobra.Command, []string) error {
			return a.printSettings(effectiveSettings("", c, a.resolvedSettings))
		}
		cmd.AddCommand(c.cmd)
	}
	cmd.RunE = func(*cobra.Command, []string) error { return a.printAllSettings(all) }
	return cmd
}

// configurableCommand is a command whose settings `millrace config` can show. For example, `config worker` shows the
// settings of `millrace worker`. applyDefaults fills in the defaults that are computed at run time, such as the number
// of cores.
type configurableCommand struct {
	cmd           *cobra.Command
	applyDefaults func() error
}

func (a *app) configurableCommands() []configurableCommand {
	newCommand := func(name, what string) *cobra.Command {
		return &cobra.Command{Use: name, Short: "Show the settings of " + what}
	}
	coordinator := newCommand(coordinatorCommandName, "a coordinator")
	worker := newCommand(workerCommandName, "a worker")
	submit := newCommand(submitCommandName, "submit and the other client commands")
	run := newCommand(runCommandName, "a job on this machine")

	forCoordinator := addCoordinatorFlags(coordinator)
	forWorker := addWorkerFlags(worker)
	forSubmit := addSubmitFlags(submit)
	forRun := addRunFlags(run)
	return []configurableCommand{
		{coordinator, forCoordinator.validateAndSetDefaults},
		{worker, func() error { return a.finalizeWorkerConfig(forWorker) }},
		{submit, func() error { forSubmit.user = cmp.Or(forSubmit.user, osUserName()); return nil }},
		{run, forRun.setResourceDefaults},
	}
}

// settingJSON is one row of the output of `millrace config`: a setting, its value and its source.
type settingJSON struct {
	Command      string `json:"command,omitempty"` // empty if `config` shows the settings of only one command
	Name         string `json:"name"`
	Value        string `json:"value"`
	Origin       string `json:"origin"`
	OriginDetail string `json:"where,omitempty"`
}

// effectiveSettings returns the rows that `config` prints, one for each resolved setting. If the user
// didn't give a setting, its row shows the default that the command would compute at startup. The
// first argument is the text of the COMMAND column, and may be empty.
func effectiveSettings(command string, c configurableCommand, resolved []settings.Setting) ([]settingJSON, error) {
	if err := c.applyDefaults(); err != nil {
		return nil, err
	}

	list := make([]settingJSON, len(resolved))
	for i, s := range resolved {
		switch own := c.cmd.LocalFlags().Lookup(s.Name); {
		case s.Origin != settings.FromDefault: // show the user's value as it is
		case s.Name == logLevelFlagName:
			s.Value = strings.ToLower(defaultLogLevel(c.cmd.Name()).String())
		case own != nil && own.Value.String() != "":
			// The user didn't set this value, so show the default from the command's own flag. This doesn't work
			// for a global flag, such as --json, because the running `config` command may have changed it.
			s.Value = own.Value.String()
		}
		list[i] = settingJSON{command, s.Name, s.Value, s.Origin, s.Where}
	}
	return list, nil
}

func (a *app) printAllSettings(all []configurableCommand) error {
	var list []settingJSON
	for _, c := range all {
		resolved, err := settings.Resolve(c.cmd, os.LookupEnv, a.parsedConfig)
		if err != nil {
			return &exitError{exitUsage, err}
		}
		own, err := effectiveSettings(c.cmd.Name(), c, resolved)
		if err != nil {
			return err
		}
		list = append(list, own...)
	}
	return a.printSettings(list, nil)
}

// printSettings warns about unknown environment variables, and prints the list. If err is not nil, it prints only the
// warnings and returns err, so that callers can pass on the results of effectiveSettings.
func (a *app) printSettings(list []settingJSON, err error) error {
	for _, warning := range a.unknownEnvVarWarnings() {
		fmt.Fprintf(a.stderr, "millrace: %s\n", view.SanitizeError(warning))
	}

	switch {
	case err != nil:
		return err
	case a.wantsJSON:
		return a.printJSON(list)
	}

	file := a.configFilePath
	if file == "" {
		file = "none; looked for " + strings.Join(settings.ConfigSearchPaths(os.LookupEnv), ", ")
	}
	if err := a.printf("config file: %s\n\n", file); err != nil {
		return err
	}
	return a.printTable(settingTable(list))
}

func settingTable(list []settingJSON) *view.Table {
	t := &view.Table{Columns: []view.Column{{Title: "SETTING"}, {Title: "VALUE"}, {Title: "FROM"}}}
	hasCommandColumn := list[0].Command != ""
	if hasCommandColumn {
		t.Columns = append([]view.Column{{Title: "COMMAND"}}, t.Columns...)
	}

	for _, s := range list {
		cells := []string{s.Name, s.Value, strings.TrimSpace(s.Origin + " " + s.OriginDetail)}
		if hasCommandColumn {
			cells = append([]string{s.Command}, cells...)
		}
		t.AddRow(cells...)
	}
	return t
}

// nonSettingEnvVars lists the valid MILLRACE_ environment variables that are not settings. CONFIG names the config
// file. The Python package uses PROGRAM, and tests use TEST_VERIFY. Millrace sets the remaining variables for the
// programs that a job runs.
var nonSettingEnvVars = []string{
	"CONFIG", "PROGRAM", "TEST_VERIFY", "JOB", "STAGE", "BATCH", "ATTEMPT", "POSITION", "FILE", "RUN",
}

// kubernetesServiceEnvPattern matches the environment variables, as NAME=VALUE, that Kubernetes sets in a pod for each
// Service. If a Service is named millrace, these variables look like Millrace's settings.
var kubernetesServiceEnvPattern = regexp.MustCompile(`^\w+_(SERVICE_(HOST|PORT\w*)=|PORT_\d+_\w+=|PORT=\w+://)`)

// unknownEnvVarWarnings returns a warning for each MILLRACE_ variable that Millrace does not use.
func (a *app) unknownEnvVarWarnings() (warnings []string) {
	var known []string
	for _, cmd := range a.commandsForValidation() {
		for _, flag := range settings.ForCommand(cmd) {
			known = append(known, settings.EnvVarName(flag.Name))
		}
	}
	for _, name := range slices.Concat(nonSettingEnvVars, netpolicy.CredentialEnvVars()) {
		known = append(known, settings.EnvPrefix+name)
	}

	for _, variable := range os.Environ() {
		name, _, _ := strings.Cut(variable, "=")
		isUnknown := strings.HasPrefix(name, settings.EnvPrefix) && !slices.Contains(known, name)
		if isUnknown && !kubernetesServiceEnvPattern.MatchString(variable) {
			warnings = append(warnings, name+" is not a setting: "+jobspec.DidYouMean(name, known, "it has no effect"))
		}
	}
	return warnings
}
