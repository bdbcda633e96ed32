package cli

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// manPage generates the man page millrace(1) from the commands and the help topics. Flags that many commands
// share, such as the job flags and --server, are described only once.
func manPage(root *cobra.Command) string {
	m := &manual{}
	run, _, _ := root.Find([]string{runName}) // can't fail: both commands exist
	submit, _, _ := root.Find([]string{submitName})
	fmt.Fprintf(m, ".TH MILLRACE 1 \"\" \"Millrace %s\"\n.nh\n.ad l\n.SH NAME\nmillrace \\- %s\n", Version, roff(root.Short))
	m.WriteString(".SH SYNOPSIS\n.B millrace\n.I COMMAND\n[flags]\n.SH DESCRIPTION\n")
	m.text(root.Long + "\n\n" + root.Example)
	m.WriteString(".SH COMMANDS\n")
	m.commands(root, run)
	for _, topic := range helpTopics {
		fmt.Fprintf(m, ".SH \"TOPIC: %s\"\n", strings.ToUpper(topic.name))
		m.text(topic.text)
		m.groups(run, topic.groups)
	}
	m.WriteString(".SH \"FLAGS FOR CONNECTING TO A CLUSTER\"\n")
	groupOf(submit, clientFlags).VisitAll(m.flag)
	m.WriteString(".SH \"FLAGS OF ALL COMMANDS\"\n")
	root.PersistentFlags().VisitAll(m.flag)
	return m.String()
}

// manual is a man page that is being written.
type manual struct{ strings.Builder }

// commands writes a section for each command below parent.
func (m *manual) commands(parent, run *cobra.Command) {
	for _, cmd := range parent.Commands() {
		if cmd.Hidden {
			continue
		}
		fmt.Fprintf(m, ".SS %s\n", roff(cmd.UseLine()))
		m.text(cmp.Or(cmd.Long, cmd.Short+".") + "\n\n" + cmd.Example)
		switch {
		case cmd == run:
			m.groups(run, runGroups)
		case cmd.Flag("sql") != nil:
			m.text("It takes the flags of millrace run for a job, and these:")
			m.groups(cmd, slices.Concat(submitGroups, sharingGroups))
		default:
			m.ownFlags(cmd)
		}
		// Skip the subcommands of `config`, because they only repeat the flags of other commands.
		if cmd.Name() != configName {
			m.commands(cmd, run)
		}
	}
}

func (m *manual) ownFlags(cmd *cobra.Command) {
	isClient := cmd.Flag("server") != nil
	cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
		if !isClient || !slices.Contains(clientFlags, f.Name) {
			m.flag(f)
		}
	})
}

func (m *manual) groups(cmd *cobra.Command, groups []flagGroup) {
	for _, group := range groups {
		m.text(group.title + ":")
		groupOf(cmd, group.names()).VisitAll(m.flag)
	}
}

func (m *manual) flag(f *pflag.Flag) {
	if f.Hidden || f.Name == "help" {
		return
	}
	one := pflag.NewFlagSet("", pflag.ContinueOnError)
	one.AddFlag(f)
	name, usage, _ := strings.Cut(strings.TrimSpace(one.FlagUsages()), "   ")
	fmt.Fprintf(m, ".TP\n\\fB%s\\fR\n%s\n", roff(name), roff(strings.TrimSpace(usage)))
}

// text writes the paragraphs of a help text. A paragraph with indented lines keeps its layout.
func (m *manual) text(text string) {
	for paragraph := range strings.SplitSeq(strings.TrimRight(text, "\n"), "\n\n") {
		format := ".PP\n%s\n"
		if strings.Contains("\n"+paragraph, "\n ") {
			format = ".PP\n.nf\n%s\n.fi\n"
		}
		fmt.Fprintf(m, format, roff(paragraph))
	}
}

// roff escapes text for a man page. It keeps dashes and quotes from being typeset, so that users can copy
// commands.
func roff(text string) string {
	escapes := strings.NewReplacer(`\`, `\e`, "-", `\-`, "'", `\(aq`, `"`, `\(dq`, "`", `\(ga`, "^", `\(ha`, "~", `\(ti`, "…", "...", "\n", "\n\\&")
	return `\&` + escapes.Replace(text)
}
