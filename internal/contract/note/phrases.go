package note

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/dustin/go-humanize/english"

	pb "github.com/millrace/millrace/api/millracev1"
)

// FormatCount returns a phrase such as "1 file" or "3 files". It has no thousands separators, because plans store it.
func FormatCount(n int64, what string) string {
	return fmt.Sprint(n, " ", english.PluralWord(int(n), what, ""))
}

// FormatCountSuchAs returns a phrase such as "1 file," or "3 files, such as". A note continues it with the first name.
func FormatCountSuchAs(n int, one, many string) string {
	if n == 1 {
		return "1 " + one + ","
	}
	return strconv.Itoa(n) + " " + many + ", such as"
}

// AppendDeletedInputsWarning adds a warning to a note that advises to start over, because doing so would lose the rows
// of deleted input. gone lists the deleted files that earlier runs have read, and must not be empty.
func AppendDeletedInputsWarning(n *pb.Note, gone []string) {
	files := FormatCountSuchAs(len(gone), "known file is gone", "known files are gone")
	n.Text += fmt.Sprintf(" (%s %s, so starting over loses rows)", files, strings.ToValidUTF8(gone[0], "?"))
}

// NewPlanDetail returns a remark that explains a plan.
func NewPlanDetail(text string) *pb.Note { return PlanDetail.New("detail", text) }

// JoinTruncated joins the items with commas. It cuts a long list short, and marks the cut.
func JoinTruncated(items []string) string {
	const maxBytes = 500
	text := strings.Join(items, ", ")
	if len(text) > maxBytes {
		return strings.ToValidUTF8(text[:maxBytes], "") + "…"
	}
	return text
}

// HungWorkAdvice is the advice for a batch that runs much longer than usual. It names --retries because a program that
// runs once for each item is not retried by default, so a timeout alone would only turn the hang into a failed item.
const HungWorkAdvice = "If a call hangs, --timeout TIME stops it and runs it again; a program also needs --retries 2."
