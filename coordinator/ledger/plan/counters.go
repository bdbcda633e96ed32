package plan

import "strings"

// Add adds o to c.
func (c *Counters) Add(o *Counters) {
	c.RecordsIn += o.RecordsIn
	c.BytesIn += o.BytesIn
	c.RecordsOut += o.RecordsOut
	c.BytesOut += o.BytesOut
	c.RecordsSkipped += o.RecordsSkipped
	c.Custom = AddCounts(c.Custom, o.Custom)
}

// Subtract subtracts o from c, except for the custom counters.
func (c *Counters) Subtract(o *Counters) {
	c.RecordsIn -= o.RecordsIn
	c.BytesIn -= o.BytesIn
	c.RecordsOut -= o.RecordsOut
	c.BytesOut -= o.BytesOut
	c.RecordsSkipped -= o.RecordsSkipped
}

// SlotTime breaks down how slots spent their time. Two slots for one second count as two seconds.
type SlotTime struct {
	Useful   Duration // winning attempts
	Retried  Duration // failed attempts whose batches kept their range
	Bisected Duration // failed attempts whose batches were halved, and the search for cuts
	Raced    Duration // attempts that lost against speculative execution
	Refused  Duration // other attempts whose work was discarded
	Idle     Duration // time without a lease
}

// Add adds o to t.
func (t *SlotTime) Add(o *SlotTime) {
	t.Useful += o.Useful
	t.Retried += o.Retried
	t.Bisected += o.Bisected
	t.Raced += o.Raced
	t.Refused += o.Refused
	t.Idle += o.Idle
}

// AddCounts adds two lists that are sorted by name. It changes neither, because they may be shared.
func AddCounts(a, b []Count) []Count {
	if len(b) == 0 {
		return a
	}
	sum := make([]Count, 0, len(a)+len(b))
	for len(a) > 0 && len(b) > 0 {
		switch order := strings.Compare(a[0].Name, b[0].Name); {
		case order < 0:
			sum, a = append(sum, a[0]), a[1:]
		case order > 0:
			sum, b = append(sum, b[0]), b[1:]
		default:
			sum = append(sum, Count{a[0].Name, a[0].Value + b[0].Value})
			a, b = a[1:], b[1:]
		}
	}
	return append(append(sum, a...), b...)
}
