package plan

import (
	"errors"
	"fmt"
)

// Fair reports whether a user may take n more of a resource with capacity most, of which the user
// has own and all users have all. A user may hold as much as then stays free. One greedy user
// leaves half, and two leave a third, so a newcomer finds room (the dynamic threshold of Choudhury
// and Hahne, IEEE/ACM Transactions on Networking 6(2), 1998, with a factor of 1).
func Fair(own, all, n, most int64) bool {
	left := most - all - n
	return left >= 0 && (own == 0 || own+n <= left)
}

// Limits of a plan.
const (
	maxFragments = 1_000_000
	maxPositions = 1 << 60
	maxStages    = 66 // a job's stages, and the two that commit files
	maxBatches   = 10_000_000
	sumBytes     = 32 // of a list's hash
)

// Check returns the first error in each part of a plan, joined. An invalid plan fails its job.
func (p *Plan) Check() error {
	var faults []error
	if n := p.Count(); n > maxFragments {
		faults = append(faults, fmt.Errorf("the plan has %d fragments: at most %d are allowed", n, maxFragments))
	}
	if n := len(p.Stages); n < 1 || n > maxStages {
		faults = append(faults, fmt.Errorf("the plan has %d stages: 1 to %d are allowed", n, maxStages))
	}
	return errors.Join(append(faults, p.checkFragments(), p.checkStages())...)
}

func (p *Plan) checkFragments() error {
	var total int64
	var count, cuts int
	for i, f := range p.All() {
		count, cuts = i+1, cuts+len(f.Cuts)
		if p.List != nil && cuts > maxBatches {
			return fmt.Errorf("the fragments have more than %d cuts", maxBatches)
		}
		if f.Extent < 1 || f.Extent > maxPositions-total || f.SizeBytes < 0 || f.SizeBytes > maxPositions {
			return fmt.Errorf("fragment %d has extent %d and size %d: an extent is at least 1, and all together at most 2^60",
				i, f.Extent, f.SizeBytes)
		}
		total += f.Extent
		last := int64(0)
		for _, at := range f.Cuts {
			if at <= last || at >= f.Extent {
				return fmt.Errorf("fragment %d has a cut at %d: cuts rise, and lie inside the fragment", i, at)
			}
			last = at
		}
	}
	if p.List != nil && (count != p.List.Files || len(p.Fragments) > 0 || len(p.List.Sum) != sumBytes) {
		return fmt.Errorf("its list of %d files is malformed", p.List.Files)
	}
	return nil
}

func (p *Plan) checkStages() error {
	for i := range p.Stages {
		s := &p.Stages[i]
		switch last := i == len(p.Stages)-1; {
		case (s.Input == InputCollect) != (i > 0):
			return fmt.Errorf("stage %d (%s) has input %d: the first stage reads the source, and each other one collects", i, s.Name, s.Input)
		case s.PrefixLimit != nil && (i > 0 || *s.PrefixLimit < 0):
			return fmt.Errorf("stage %d (%s) ends after a number of records: only the first stage can, and not after fewer than none", i, s.Name)
		case s.Commits && !last && !p.Stages[i+1].Commits:
			return fmt.Errorf("stage %d (%s) commits files, and stage %d does more with them", i, s.Name, i+1)
		case s.Cut.Serial && (len(p.Stages) > 1 || s.Cut.Rule != CutRecords || s.Cut.Size != 1):
			return fmt.Errorf("stage %d (%s) is serial: it is the only one, and each of its batches a position", i, s.Name)
		case s.Cut.Size < 0 || s.Cut.Rule == CutBatches && (s.Cut.Size < 1 || s.Cut.Size > maxBatches):
			return fmt.Errorf("stage %d (%s) is cut by size %d: 1 to %d batches are allowed", i, s.Name, s.Cut.Size, maxBatches)
		}
	}
	return nil
}
