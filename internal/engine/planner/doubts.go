package planner

import (
	"cmp"
	"fmt"
	"strconv"
	"strings"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// mostTypeNotes limits how many notes about the types of individual columns a plan gets.
const mostTypeNotes = 3

// noteGuess tells the user about a doubtful guess, and names the flag that sets the value explicitly.
func (p *planner) noteGuess(kind *note.Kind, values ...string) {
	p.source.Note(kind.New(append(values, "table", p.flagTable())...))
}

// flag returns the text of a command-line flag that sets a format option for this planner's files.
func (p *planner) flag(name, value string) string {
	return note.Flag(p.flagTable(), name, value)
}

// flagTable returns the name of the table that a suggested format flag must specify. It returns "" if the flag
// needs no table name.
func (p *planner) flagTable() string {
	// Several tables share the options, so a flag without a table name would apply to all of them.
	if p.defaults != nil {
		return cmp.Or(p.tableName, p.plan.GetTable().GetName())
	}
	return p.tableName
}

// typeFlag returns the flag that declares a column's type.
func (p *planner) typeFlag(c *workpb.Column, typ string) string {
	return p.flag("types", jobspec.SQLName(c.GetName())+" "+typ)
}

// noteDialect adds a note if the guess of the preamble, the delimiter or the header is doubtful. It reports only
// the first doubtful guess, because each guess depends on the previous ones.
func (f *csvFiles) noteDialect() {
	t := f.table
	leader := f.starts[f.table.Leader]
	name := f.nameOf(leader.fragment)
	if t.OtherSkip > 0 {
		f.noteGuess(note.GuessedNoPreamble, "file", name, "lines", strconv.Itoa(t.OtherSkip))
		return
	}
	if t.OtherDelimiter != "" {
		guess := note.GuessedDelimiter
		if len(f.plan.GetColumns()) == 1 {
			guess = note.GuessedOneColumn
		}
		other := strings.Trim(strconv.Quote(t.OtherDelimiter), `"`)
		if t.OtherDelimiter == reader.Whitespace {
			other = "whitespace"
		}
		f.noteGuess(guess, "file", name, "delimiter", strconv.Quote(t.Delimiter), "other", t.OtherDelimiter, "other_name", other)
		return
	}
	switch {
	case t.HeaderInDoubt && t.Header:
		f.noteGuess(note.GuessedHeader, "file", name)
	case t.HeaderInDoubt:
		f.noteGuess(note.GuessedNoHeader, "file", name)
	}
}

// noteColumns adds notes about doubtful guesses for the detected columns, unless the job's options already remove
// the doubt.
func (p *planner) noteColumns() {
	doubts := 0
	order := false
	century := false
	for _, c := range p.plan.GetColumns() {
		found := p.detected[c]
		if found == nil {
			continue
		}
		if found.Ambiguity.Has != "" && c.GetGuessed() && c.GetType() == found.Type {
			doubts++
			if doubts <= mostTypeNotes {
				guess := note.GuessedType
				if c.GetType() == "VARCHAR" && found.Ambiguity.Other == "DOUBLE" {
					guess = note.GuessedText
				}
				p.noteGuess(guess, "type", format.Excerpt([]byte(c.GetType()), shownBytes), "column", jobspec.SQLName(c.GetName()),
					"has", found.Ambiguity.Has, "other", found.Ambiguity.Other)
			}
		}
		if found.Date != "" && c.GetTimeFormat() != "" && c.GetType() != "VARCHAR" {
			order = order || p.noteOrder(c, found.Date)
			century = century || p.noteCentury(c, found.Date)
		}
	}
	if doubts > mostTypeNotes {
		p.noteGuess(note.GuessedMoreTypes, "columns", plural(int64(doubts-mostTypeNotes), "more column"))
	}
}

// noteOrder adds a note that the order of day and month was guessed, with an example date from the column. It
// returns false if there is no doubt. Dates with dots are not doubtful, because the countries that use them put
// the day first.
func (p *planner) noteOrder(c *workpb.Column, date string) bool {
	own := c.GetTimeFormat()
	other := reader.OtherOrder(c.GetTimeFormat())
	same := p.seen && p.spec.GetFollow() == nil && reader.ISODate(date, own) == reader.ISODate(date, other)
	if !c.GetOrderGuessed() || same || strings.HasPrefix(own, "%d.") {
		return false
	}
	p.noteDate(note.GuessedDateOrder, c, date, other)
	return true
}

// noteCentury adds a note if a column's years have only two digits. It returns false if they have four.
func (p *planner) noteCentury(c *workpb.Column, date string) bool {
	own := c.GetTimeFormat()
	if !strings.Contains(own, "%y") {
		return false
	}
	p.noteDate(note.GuessedCentury, c, date, own)
	return true
}

// noteDate adds a note that shows how a column's date is interpreted, and suggests another format.
func (p *planner) noteDate(kind *note.Kind, c *workpb.Column, date, suggested string) {
	p.noteGuess(kind, "value", fmt.Sprintf("%.60q", date), "column", jobspec.SQLName(c.GetName()),
		"date", reader.ISODate(date, c.GetTimeFormat()), "unit", protocol.TimeUnit(suggested), "format", suggested)
}
