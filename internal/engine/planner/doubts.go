package planner

import (
	"cmp"
	"fmt"
	"strconv"
	"strings"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/protocol"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// mostTypeNotes limits the notes about the types of single columns.
const mostTypeNotes = 3

// noteGuess tells the user about a doubtful guess, and about the flag that settles it.
func (p *planner) noteGuess(guess, advice string) {
	p.source.Note(protocol.GuessNotePrefix + guess + " (" + advice + ")")
}

// flag returns a format flag for the files that the planner describes.
func (p *planner) flag(name, value string) string {
	return protocol.FormatFlag(p.flagTable(), name, value)
}

// flagTable returns the table that a format flag must name; "" if a plain flag will do.
func (p *planner) flagTable() string {
	if p.defaults != nil { // a plain flag would apply to all tables
		return cmp.Or(p.tableName, p.plan.GetTable().GetName())
	}
	return p.tableName
}

// typeFlag returns the flag that declares a column's type.
func (p *planner) typeFlag(c *workpb.Column, typ string) string {
	return p.flag("types", jobspec.SQLName(c.GetName())+" "+typ)
}

// noteDialect notes a doubtful delimiter, or else a doubtful header: the header depends on the delimiter.
func (f *csvFiles) noteDialect() {
	t, leader := f.table, f.starts[f.table.Leader]
	name := f.nameOf(leader.fragment)
	if t.OtherDelimiter != "" {
		guess := fmt.Sprintf("the delimiter %q for %s", t.Delimiter, name)
		if len(f.plan.GetColumns()) == 1 {
			guess = "that " + name + " has one column"
		}
		other := strings.Trim(strconv.Quote(t.OtherDelimiter), `"`)
		if t.OtherDelimiter == reader.Whitespace {
			other = "whitespace"
		}
		f.noteGuess(guess, f.flag("csv-delimiter", other)+" fits too")
		return
	}
	switch {
	case t.HeaderInDoubt && t.Header:
		f.noteGuess("that "+name+" begins with a header", f.flag("csv-header", "false")+" reads it as a record")
	case t.HeaderInDoubt:
		f.noteGuess("that "+name+" has no header", f.flag("csv-header", "true")+" reads its first line as one")
	}
}

// noteColumns notes the doubts about detected columns that the job's options have left open.
func (p *planner) noteColumns() {
	doubts, order, century := 0, false, false
	for _, c := range p.plan.GetColumns() {
		found := p.detected[c]
		if found == nil {
			continue
		}
		if found.Doubt.Has != "" && c.GetGuessed() && c.GetType() == found.Type {
			if doubts++; doubts <= mostTypeNotes {
				effect := " changes that"
				if c.GetType() == "VARCHAR" && found.Doubt.Other == "DOUBLE" {
					effect = " sorts and compares it as numbers"
				}
				note := format.TypeGuessNote(format.Excerpt([]byte(c.GetType()), shownBytes), c.GetName(), found.Doubt.Has)
				p.source.Note(note + " (" + p.typeFlag(c, found.Doubt.Other) + effect + ")")
			}
		}
		if found.Date != "" && c.GetTimeFormat() != "" && c.GetType() != "VARCHAR" {
			order = order || p.noteOrder(c, found.Date)
			century = century || p.noteCentury(c, found.Date)
		}
	}
	if doubts > mostTypeNotes {
		p.noteGuess("the types of "+plural(int64(doubts-mostTypeNotes), "more column")+" in doubt", p.flag("all-text", "true")+" reads all as text")
	}
}

// noteOrder notes a guessed order of day and month, with a date of the column. It returns false if
// there is no doubt. Dates with dots begin with the day wherever they are usual.
func (p *planner) noteOrder(c *workpb.Column, date string) bool {
	own, other := c.GetTimeFormat(), reader.OtherOrder(c.GetTimeFormat())
	same := p.seen && p.spec.GetFollow() == nil && reader.ISODate(date, own) == reader.ISODate(date, other)
	if !c.GetOrderGuessed() || same || strings.HasPrefix(own, "%d.") {
		return false
	}
	p.noteGuess("the order of day and month: "+readAs(c, date), p.flag(protocol.TimeFormatFlag(other), other)+" changes it")
	return true
}

// noteCentury notes that a column's years have two digits. It returns false if they have four.
func (p *planner) noteCentury(c *workpb.Column, date string) bool {
	own := c.GetTimeFormat()
	if !strings.Contains(own, "%y") {
		return false
	}
	p.noteGuess("the century: "+readAs(c, date), p.typeFlag(c, "VARCHAR")+" keeps the text; "+p.flag(protocol.TimeFormatFlag(own), own)+" confirms it")
	return true
}

// readAs says how a column reads a date.
func readAs(c *workpb.Column, date string) string {
	return fmt.Sprintf("%.60q in the column %s is %s", date, jobspec.SQLName(c.GetName()), reader.ISODate(date, c.GetTimeFormat()))
}
