package cli

import (
	"slices"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestHelp_EveryFlagIsInOneGroup(t *testing.T) {
	a := newTestApp(t)
	for _, of := range []struct {
		cmd    *cobra.Command
		groups []flagGroup
	}{
		{a.runCommand(), allRunFlagGroups()},
		{a.coordinatorCommand(), coordinatorFlagGroups}, {a.workerCommand(), workerFlagGroups},
	} {
		of.cmd.InitDefaultHelpFlag()
		var grouped, all []string
		for _, group := range of.groups {
			grouped = append(grouped, group.expandedFlagNames()...)
		}
		of.cmd.Flags().VisitAll(func(f *pflag.Flag) { all = append(all, f.Name) })
		slices.Sort(grouped)
		slices.Sort(all)
		if !slices.Equal(grouped, all) {
			t.Errorf("%s groups\n%v, and has\n%v", of.cmd.Name(), grouped, all)
		}
	}
}

func TestSubmit_AcceptsFlagsOfRun(t *testing.T) {
	a := newTestApp(t)
	run, submit := a.runCommand(), a.submitCommand()
	var onlyInRun []string
	run.Flags().VisitAll(func(f *pflag.Flag) {
		if submit.Flag(f.Name) == nil {
			onlyInRun = append(onlyInRun, f.Name)
		}
	})
	if slices.Sort(onlyInRun); !slices.Equal(onlyInRun, []string{"exchange-port", "gpu-devices", "slots", "ssh", "store"}) {
		t.Errorf("submit lacks %v", onlyInRun)
	}
	help := submit.UsageString()
	submit.Flags().VisitAll(func(f *pflag.Flag) {
		if run.Flag(f.Name) == nil && !strings.Contains(help, "--"+f.Name+" ") {
			t.Errorf("submit --help lacks --%s", f.Name)
		}
	})
}

func TestHelp_TopicsFitTerminalAndHideNoCommand(t *testing.T) {
	w := newInProcessWorkspace(t, nil)
	root := newTestApp(t).rootCommand()
	for _, topic := range append(slices.Clone(helpTopics), helpTopic{name: allFlagsTopic}) {
		if cmd, _, _ := root.Find([]string{topic.name}); cmd != root {
			t.Errorf("the topic %s hides a command", topic.name)
		}
		for line := range strings.SplitSeq(formatHelpTopic(root, topic.name), "\n") {
			if utf8.RuneCountInString(line) > helpWidth {
				t.Errorf("%s: too wide: %s", topic.name, line)
			}
		}
	}
	if got := w.run("", "help", "csv"); got.exitStatus != 0 || !strings.Contains(got.stdout, "--csv-quote") {
		t.Errorf("%+v", got)
	}
	w.want(w.run("", "help", "rum"), 2, "", "did you mean rm or run?")
}

func TestHelp_ManPageHasEveryCommandAndFlag(t *testing.T) {
	page := strings.ReplaceAll(newWorkspace(t, nil).run("", "help", "--man").stdout, `\-`, "-")
	for _, cmd := range allSubcommands(newTestApp(t).rootCommand()) {
		if !cmd.Hidden && !strings.Contains(page, `.SS \&`+cmd.CommandPath()) {
			t.Errorf("%s is missing", cmd.CommandPath())
		}
		cmd.Flags().VisitAll(func(f *pflag.Flag) {
			if !f.Hidden && !strings.Contains(page, "--"+f.Name+" ") && !strings.Contains(page, "--"+f.Name+`\fR`) {
				t.Errorf("%s --%s is missing", cmd.CommandPath(), f.Name)
			}
		})
	}
}

func TestHelp_FitsTerminalWidth(t *testing.T) {
	w := newInProcessWorkspace(t, nil)
	for _, command := range append(commandPaths(newTestApp(t).rootCommand()), "") {
		got := w.run("", append(strings.Fields(command), "--help")...)
		if got.exitStatus != 0 || !strings.Contains(got.stdout, "millrace") {
			t.Errorf("%s: %+v", command, got)
		}
		for line := range strings.Lines(got.stdout) {
			if utf8.RuneCountInString(strings.TrimSuffix(line, "\n")) > helpWidth {
				t.Errorf("%s: too wide: %s", command, line)
			}
		}
	}
}

func TestShortHelp_FitsOneScreen(t *testing.T) {
	w := newInProcessWorkspace(t, nil)
	for _, command := range append(commandPaths(newTestApp(t).rootCommand()), "") {
		got := w.run("", append(strings.Fields(command), "-h")...)
		if got.exitStatus != 0 || lineCount(got.stdout) > maxShortHelpLines || strings.Contains(got.stdout, "Examples:\nCommon") {
			t.Errorf("%s -h has %d lines: %+v", command, lineCount(got.stdout), got)
		}
		for line := range strings.Lines(got.stdout) {
			if utf8.RuneCountInString(strings.TrimSuffix(line, "\n")) > helpWidth {
				t.Errorf("%s: too wide: %s", command, line)
			}
		}
	}
	short := w.run("", "run", "-h").stdout
	if !strings.Contains(short, "-o, --output") || !strings.Contains(short, "millrace run --help") || strings.Contains(short, "--csv-quote") {
		t.Errorf("run -h prints:\n%s", short)
	}
	for _, word := range []string{"--incremental", "--output-name", "{out}"} {
		if !strings.Contains(short, word) {
			t.Errorf("run -h lacks %s:\n%s", word, short)
		}
	}
	for _, args := range [][]string{{"run", "--help"}, {"help", "run"}} {
		if full := w.run("", args...).stdout; !strings.Contains(full, "--partition-by") || !strings.Contains(full, "millrace help TOPIC") {
			t.Errorf("%v prints:\n%s", args, full)
		}
	}
}

func TestShortHelp_NamesExistingFlagsAndCommands(t *testing.T) {
	root := newTestApp(t).rootCommand()
	for path, flags := range shortHelpFlagsByCommand {
		cmd, _, _ := root.Find(strings.Fields(path)[1:])
		for _, flag := range flags {
			if cmd.CommandPath() != path || cmd.Flag(flag.name) == nil {
				t.Errorf("there is no %s --%s", path, flag.name)
			}
		}
	}
	if got := formatShortHelpCommands(root); lineCount(got) != len(shortHelpCommands) || strings.Contains(got, root.Short) {
		t.Errorf("a common command is missing:\n%s", got)
	}
}

// commandPaths returns all commands as a user types them, without "millrace".
func commandPaths(cmd *cobra.Command) []string {
	var all []string
	for _, below := range cmd.Commands() {
		if !below.Hidden {
			all = append(all, strings.TrimPrefix(below.CommandPath(), "millrace "))
			all = append(all, commandPaths(below)...)
		}
	}
	return all
}

func TestUsage_ErrorsSuggestFix(t *testing.T) {
	w := newInProcessWorkspace(t, bookFiles)
	for _, test := range []struct {
		args   []string
		stderr string
	}{
		{[]string{"rum"}, "did you mean rm or run?"},
		{[]string{"job.yaml"}, "millrace run job.yaml"},
		{[]string{"status"}, "did you mean get or workers?"},
		{[]string{"worker", "-j4"}, "did you mean --slots?"},
		{[]string{"run", "-json", "SELECT 1"}, "did you mean --output-format?"},
		{[]string{"-c", "SELECT 1"}, "millrace run QUERY"},
		{[]string{"run", "books"}, "millrace describe"},
		{[]string{"list", "-o", "json"}, "did you mean --json?"},
		{[]string{"worker", "--server", "host:7400"}, "did you mean --join?"},
		{[]string{"run", "--sql", "SELECT 1", "--mapper", "cat", "books"}, "can't be chained"},
		{[]string{"run", "--command", "cat", "--single", "books"}, "--output"},
	} {
		w.want(w.run("", test.args...), 2, "", test.stderr)
	}
	w.want(w.run("", "run", "--command", "echo a | cat", "books/a.txt"), 2, "", `"|"`, "--shell")
	w.want(w.run("", "run", "-q", "--shell", "--command", "echo a | cat", "books/a.txt"), 0, "a\n")
}

func TestGoMemoryLimit(t *testing.T) {
	query := &pb.Stage{Processor: &pb.Stage_Sql{Sql: "SELECT 1"}}
	function := &pb.Stage{Processor: &pb.Stage_Function{Function: "f"}}
	command := &pb.Stage{Processor: &pb.Stage_Command{Command: "cat"}}
	const budget = 1 << 30
	for _, test := range []struct {
		stages []*pb.Stage
		memory int64
		want   int64
	}{
		{[]*pb.Stage{query}, budget, budget / 4},
		{[]*pb.Stage{command, query}, budget, budget / 4},
		{[]*pb.Stage{function, query}, budget, budget / 2},
		{[]*pb.Stage{function, command}, budget, budget},
		{[]*pb.Stage{query}, 64 << 20, minGoMemoryBytes},
	} {
		if got := goMemoryLimit(&pb.JobSpec{Stages: test.stages}, test.memory); got != test.want {
			t.Errorf("%v of %d: %d, want %d", test.stages, test.memory, got, test.want)
		}
	}
}
