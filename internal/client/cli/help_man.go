package cli

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// generateManPage generates the man page millrace(1) from the commands and the help topics. Flags that many commands
// share, such as the job flags and --server, are described only once.
func generateManPage(root *cobra.Command) string {
	w := &manPageWriter{}
	run, _, _ := root.Find([]string{runCommandName}) // can't fail: both commands exist
	submit, _, _ := root.Find([]string{submitCommandName})

	fmt.Fprintf(w, ".TH MILLRACE 1 \"\" \"Millrace %s\"\n.nh\n.ad l\n.SH NAME\nmillrace \\- %s\n", Version, escapeRoff(root.Short))
	w.WriteString(".SH SYNOPSIS\n.B millrace\n.I COMMAND\n[flags]\n.SH DESCRIPTION\n")
	w.writeParagraphs(root.Long + "\n\n" + root.Example)
	w.WriteString(".SH COMMANDS\n")
	w.writeCommands(root, run)

	for _, topic := range helpTopics {
		fmt.Fprintf(w, ".SH \"TOPIC: %s\"\n", strings.ToUpper(topic.name))
		w.writeParagraphs(topic.text)
		w.writeFlagGroups(run, topic.flagGroups)
	}

	w.WriteString(".SH \"FLAGS FOR CONNECTING TO A CLUSTER\"\n")
	selectFlags(submit, clientFlagNames).VisitAll(w.writeFlag)
	w.WriteString(".SH \"FLAGS OF ALL COMMANDS\"\n")
	root.PersistentFlags().VisitAll(w.writeFlag)
	return w.String()
}

// manPageWriter is a man page that is being written.
type manPageWriter struct{ strings.Builder }

// writeCommands writes a section for each command below parent.
func (w *manPageWriter) writeCommands(parent, run *cobra.Command) {
	for _, cmd := range parent.Commands() {
		if cmd.Hidden {
			continue
		}
		fmt.Fprintf(w, ".SS %s\n", escapeRoff(cmd.UseLine()))
		w.writeParagraphs(cmp.Or(cmd.Long, cmd.Short+".") + "\n\n" + cmd.Example)
		switch {
		case cmd == run:
			w.writeFlagGroups(run, runFlagGroups)
		case cmd.Flag("sql") != nil:
			w.writeParagraphs("It takes the flags of millrace run for a job, and these:")
			w.writeFlagGroups(cmd, slices.Concat(submitFlagGroups, clusterSharingFlagGroups))
		default:
			w.writeLocalFlags(cmd)
		}
		// Skip the subcommands of `config`, because they only repeat the flags of other commands.
		if cmd.Name() != configCommandName {
			w.writeCommands(cmd, run)
		}
	}
}

// writeLocalFlags writes a command's own flags, except for the connection flags, which have a section of their own.
func (w *manPageWriter) writeLocalFlags(cmd *cobra.Command) {
	isClient := cmd.Flag("server") != nil
	cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
		if !isClient || !slices.Contains(clientFlagNames, f.Name) {
			w.writeFlag(f)
		}
	})
}

func (w *manPageWriter) writeFlagGroups(cmd *cobra.Command, groups []flagGroup) {
	for _, group := range groups {
		w.writeParagraphs(group.title + ":")
		selectFlags(cmd, group.expandedFlagNames()).VisitAll(w.writeFlag)
	}
}

func (w *manPageWriter) writeFlag(f *pflag.Flag) {
	if f.Hidden || f.Name == "help" {
		return
	}

	// Let pflag format the flag. It separates the name from the description with three spaces.
	one := pflag.NewFlagSet("", pflag.ContinueOnError)
	one.AddFlag(f)
	name, usage, _ := strings.Cut(strings.TrimSpace(one.FlagUsages()), "   ")
	fmt.Fprintf(w, ".TP\n\\fB%s\\fR\n%s\n", escapeRoff(name), escapeRoff(strings.TrimSpace(usage)))
}

// writeParagraphs writes the paragraphs of a help text. A paragraph with indented lines keeps its layout.
func (w *manPageWriter) writeParagraphs(text string) {
	for paragraph := range strings.SplitSeq(strings.TrimRight(text, "\n"), "\n\n") {
		format := ".PP\n%s\n"
		if strings.Contains("\n"+paragraph, "\n ") {
			format = ".PP\n.nf\n%s\n.fi\n"
		}
		fmt.Fprintf(w, format, escapeRoff(paragraph))
	}
}

// escapeRoff escapes text for a man page. It keeps dashes and quotes from being typeset, so that users can copy
// commands.
func escapeRoff(text string) string {
	escapes := strings.NewReplacer(
		`\`, `\e`, "-", `\-`, "'", `\(aq`, `"`, `\(dq`, "`", `\(ga`, "^", `\(ha`, "~", `\(ti`, "…", "...",
		"\n", "\n\\&", // \& keeps a line that begins with a period from being read as a roff request
	)
	return `\&` + escapes.Replace(text)
}
