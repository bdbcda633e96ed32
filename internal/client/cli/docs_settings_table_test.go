package cli

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/millrace/millrace/internal/client/cli/settings"
)

const (
	settingsPagePath    = docsDir + "reference/settings.md"
	settingsBeginMarker = "<!-- settings: begin; go test ./internal/client/cli -run TestDocs -update -->\n"
	settingsEndMarker   = "<!-- settings: end -->"
)

// The table of settings is generated from the flags.
func TestDocs_ListEverySetting(t *testing.T) {
	checkGeneratedSection(t, settingsPagePath, settingsBeginMarker, formatSettingsTable(t), settingsEndMarker)
}

// checkGeneratedSection checks the generated section of a page, which lies between two marker texts. The section must
// equal the given text. With -update, it writes the text there instead.
func checkGeneratedSection(t *testing.T, path, begin, section, end string) {
	t.Helper()
	text := readTextFile(t, path)
	head, rest, found := strings.Cut(text, begin)
	_, tail, ended := strings.Cut(rest, end)
	if !found || !ended {
		t.Fatalf("%s lacks the marker %s", path, begin)
	}
	want := head + begin + section + end + tail
	if want == text {
		return
	}
	if !*updateDocsFlag {
		t.Fatalf("%s is out of date: run go test ./internal/client/cli -run TestDocs -update", path)
	}
	if err := os.WriteFile(path, []byte(want), 0o644); err != nil {
		t.Fatal(err)
	}
}

// settingRow is a flag and the commands that share it.
type settingRow struct {
	flag     *pflag.Flag
	commands []string
}

func formatSettingsTable(t *testing.T) string {
	t.Helper()
	var rows []settingRow
	root := newTestApp(t).rootCommand()
	for _, cmd := range allSubcommands(root) {
		if cmd.Name() == configCommandName {
			continue
		}
		for _, flag := range settings.ForCommand(cmd) {
			rows = addSettingRow(rows, cmd, flag, root.PersistentFlags().Lookup(flag.Name) == flag)
		}
	}
	var b strings.Builder
	b.WriteString("| flag | commands | default | meaning |\n|---|---|---|---|\n")
	for _, row := range rows {
		fmt.Fprintf(&b, "| `--%s` | %s | %s | %s |\n", row.flag.Name, strings.Join(row.commands, ", "),
			formatDefaultCell(settings.DefaultText(row.flag)), usageWithoutDefault(row.flag))
	}
	return b.String()
}

// addSettingRow adds a command's flag to the table. If an identical flag already has a row, it adds the command to
// that row instead of adding a row.
func addSettingRow(rows []settingRow, cmd *cobra.Command, flag *pflag.Flag, everywhere bool) []settingRow {
	commandLabel := strings.TrimPrefix(cmd.CommandPath(), cmd.Root().Name()+" ")
	keys := flag.Name == "pki" || flag.Name == "insecure" || strings.HasPrefix(flag.Name, "tls-")
	switch {
	case everywhere:
		commandLabel = "all"
	case flag.Name == "server" && cmd.Parent().Name() == upCommandName:
		return rows // `up` takes --server only as a flag, not as a setting
	case flag.Name == "server", keys && commandLabel != coordinatorCommandName && commandLabel != workerCommandName:
		commandLabel = "clients"
	case cmd.Name() == "local" && slices.Contains([]string{"data-root", "slots", "max-memory", "listen"}, flag.Name):
		// These flags have defaults of their own, so they get their own rows.
	case cmd.Parent().Name() == upCommandName && slices.Contains(slices.Concat(upPoolFlags, upWorkerFlags, upCoordinatorFlags), flag.Name):
		commandLabel = upCommandName
	}
	for i, row := range rows {
		if row.flag.Name == flag.Name && row.flag.Usage == flag.Usage && row.flag.DefValue == flag.DefValue {
			if !slices.Contains(row.commands, commandLabel) {
				rows[i].commands = append(rows[i].commands, commandLabel)
			}
			return rows
		}
	}
	return append(rows, settingRow{flag, []string{commandLabel}})
}

// formatDefaultCell formats a default value for the table.
func formatDefaultCell(text string) string {
	switch {
	case text == "":
		return "none"
	case strings.Contains(text, " "):
		return text
	}
	return "`" + text + "`"
}

// usageWithoutDefault returns a flag's help text without its default, which has its own column.
func usageWithoutDefault(flag *pflag.Flag) string {
	usage := flag.Usage
	if otherwise := settings.DefaultText(flag); otherwise != flag.DefValue {
		usage = strings.TrimSuffix(usage, " (default: "+otherwise+")")
	}
	return strings.ReplaceAll(usage, "|", `\|`)
}
