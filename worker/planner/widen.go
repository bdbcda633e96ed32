package planner

import (
	"cmp"
	"context"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor/sql/derive"
	"github.com/millrace/millrace/worker/reader"
)

// widen gives a job that has started again its wider types. Another worker has chosen them, so
// they apply only to guessed columns, and only as far as they are wider. The columns stay
// guessed: a value that would lose information in the new type is a bad record.
func (p *planner) widen() {
	for _, w := range p.widenings {
		if c := format.Find(p.plan.GetColumns(), w.GetColumn()); c.GetGuessed() {
			c.Type = cmp.Or(reader.Widen(c.GetType(), w.GetWider()), c.GetType())
		}
	}
}

// findPassedOn notes the guessed columns that a restart may read as text.
func (p *planner) findPassedOn(ctx context.Context) (err error) {
	var guessed, queries []string
	for _, c := range p.plan.GetColumns() {
		if c.GetGuessed() {
			guessed = append(guessed, c.GetName())
		}
	}
	if len(guessed) == 0 || p.seen || !api.Restartable(p.spec) {
		return nil
	}
	for _, s := range p.spec.GetStages() {
		queries = append(queries, s.GetSql())
	}
	p.plan.PassedOn, err = derive.PassedOn(ctx, p.queries, queries, guessed)
	return err
}
