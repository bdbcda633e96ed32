package model

import (
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A plan comes from a worker, so the ledger validates it before relying on it. The errors about one stage have no
// subject, because ValidateStages puts the stage's number and name in front of them.

// Limits of a plan, besides the limits in package api.
const (
	maxPositions = 1 << 60
	// maxReplannedStageBytes limits the total size of a plan's stages, in bytes, if one of them replans. That stage
	// receives all stages in one message.
	maxReplannedStageBytes = 32 << 20
	fileListHashBytes      = 32 // the length of a file list's hash
)

// ValidatePlan validates a plan. It returns the first error from each part of the plan, joined into one error. An
// invalid plan fails its job. Replaying the log checks each plan again, so a new rule must accept the plans of older
// versions.
func ValidatePlan(p *workpb.Plan) error {
	var errs []error
	if n := FragmentCount(p); n > jobspec.MaxFragments {
		errs = append(errs, fmt.Errorf("the plan has %d fragments: at most %d are allowed", n, jobspec.MaxFragments))
	}
	return errors.Join(append(errs, validateFragments(p), ValidateStages(p))...)
}

func validateFragments(p *workpb.Plan) error {
	var total int64
	var count, cuts int
	for i, f := range Fragments(p) {
		count = i + 1
		cuts += len(f.Cuts)
		if p.FileList != nil && cuts > jobspec.MaxBatches {
			return fmt.Errorf("the fragments have more than %d cuts", jobspec.MaxBatches)
		}

		if !inRange(f.Extent, 1, maxPositions-total) || !inRange(f.SizeBytes, 0, maxPositions) {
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

	if p.FileList != nil && !isFileListValid(p, count) {
		return fmt.Errorf("its list of %d files is malformed", p.FileList.Files)
	}
	return nil
}

// isFileListValid reports whether a plan's file list is consistent. The list must have as many files as it claims, and
// a hash. The plan must have no inline fragments besides the list.
func isFileListValid(p *workpb.Plan, files int) bool {
	return files == FragmentCount(p) && len(p.FileList.Sha256) == fileListHashBytes && len(p.Fragments) == 0
}

// inRange reports whether lo <= n <= hi.
func inRange(n, lo, hi int64) bool { return lo <= n && n <= hi }

// ValidateStages returns the first error in a plan's stages.
func ValidateStages(p *workpb.Plan) error {
	if n := len(p.Stages); n < 1 || n > jobspec.MaxPlanStages {
		return fmt.Errorf("the plan has %d stages: 1 to %d are allowed", n, jobspec.MaxPlanStages)
	}

	replans := false
	for i, s := range p.Stages {
		if err := validateStage(p, i+1, s); err != nil {
			return fmt.Errorf("stage %d (%s) %w", i+1, s.Name, err)
		}
		replans = replans || s.Replans
	}

	if bytes := proto.Size(&workpb.Plan{Stages: p.Stages}); replans && bytes > maxReplannedStageBytes {
		return fmt.Errorf("the stages have %d bytes: at most %d are allowed if a stage replans", bytes, maxReplannedStageBytes)
	}
	return nil
}

// validateStage returns the first error in s, which is stage n of the plan.
func validateStage(p *workpb.Plan, n int, s *workpb.StagePlan) error {
	if err := validateStageSettings(p, n, s); err != nil {
		return err
	}
	if err := validateStageReads(n, s); err != nil {
		return err
	}
	if err := validateIteration(p, n, s); err != nil {
		return err
	}
	return validatePipelineProducer(p, n, s)
}

func validateStageSettings(p *workpb.Plan, n int, s *workpb.StagePlan) error {
	switch first, end := ScannedFragmentRange(s, FragmentCount(p)); {
	case n == 1 && !IsScanStage(s):
		return errors.New("reads no fragments: the first stage must")
	case first > end || end > FragmentCount(p):
		return fmt.Errorf("reads %d fragments from number %d: the plan has %d", end-first, first, FragmentCount(p))
	case ReadsShufflePartitions(s) && (s.Partitions < 1 || s.Partitions > jobspec.MaxPartitions):
		return fmt.Errorf("has %d partitions: 1 to %d are allowed", s.Partitions, jobspec.MaxPartitions)
	case ReadsUpstreamRecords(s) && !mainInputUsesForwardMode(s):
		return errors.New("reads records: its first read must forward them")
	case !inRange(s.Calls.GetPositions(), 0, maxPositions) || s.Calls.GetRetries() > jobspec.MaxRetries:
		return errors.New("makes calls of an impossible size, or repeats them too often")
	case s.PrefixLimit != nil && (!PositionsIdentifyRecords(s) || *s.PrefixLimit < 0):
		return errors.New("ends after a number of records: it must read fragments, and the number can't be negative")
	case s.Replans && (s.Input != workpb.StageInput_STAGE_INPUT_COLLECT || s.Commits):
		return errors.New("replans: it must be one batch that collects outputs")
	case s.Commits && n < len(p.Stages) && !p.Stages[n].Commits:
		return fmt.Errorf("commits files, and stage %d does more with them", n+1)
	case s.Cut.GetSerial() && s.Commits:
		return errors.New("is serial: it can't also commit files")
	case s.Cut.GetSerial() && (len(p.Stages) > 1 || !hasOnePositionPerBatch(s.Cut)):
		return errors.New("is serial: it must be the only stage, with one position per batch")
	case s.Cut.GetSize() < 0 || s.Cut.GetRule() == workpb.CutRule_CUT_RULE_BATCHES && !inRange(s.Cut.GetSize(), 1, jobspec.MaxBatches):
		return fmt.Errorf("is cut by size %d: 1 to %d batches are allowed", s.Cut.GetSize(), jobspec.MaxBatches)
	}
	return nil
}

// validatePipelineProducer checks stage n, if it is a producer in a pipeline.
func validatePipelineProducer(p *workpb.Plan, n int, s *workpb.StagePlan) error {
	if !s.Feeds {
		return nil
	}
	if !PositionsIdentifyRecords(s) || s.PrefixLimit != nil || EnclosingIteration(p, n) != nil {
		return errors.New("feeds the next stage: it must read all of its records, once")
	}
	if n == len(p.Stages) || !ReadsUpstreamRecords(p.Stages[n]) || !mainInputUsesForwardMode(p.Stages[n]) {
		return errors.New("feeds the next stage, which must read records")
	}

	consumer := p.Stages[n]
	readsOnlyProducer := slices.Equal(consumer.Reads[0].Stages, []uint32{uint32(n)})
	if !readsOnlyProducer || consumer.Commits || !consumer.Cut.GetRule().IsLate() {
		return errors.New("feeds the next stage, which must read only these records, in batches of any size")
	}
	return nil
}

// mainInputUsesForwardMode reports whether a stage gets its main input by forwarding, in which each record goes to
// exactly one batch. The main input is the stage's first read, which feeds its first step.
func mainInputUsesForwardMode(s *workpb.StagePlan) bool {
	return len(s.Reads) > 0 && s.Reads[0].Table == "" && s.Reads[0].Mode == workpb.ReadMode_READ_MODE_FORWARD
}

// hasOnePositionPerBatch reports whether a cut makes every position a batch of its own.
func hasOnePositionPerBatch(c *workpb.CutPolicy) bool {
	return c.GetRule() == workpb.CutRule_CUT_RULE_RECORDS && c.GetSize() == 1
}

func validateStageReads(n int, s *workpb.StagePlan) error {
	edges := 0
	for i, r := range s.Reads {
		edges += max(len(r.Stages), 1)
		switch {
		case edges > jobspec.MaxPlanStages:
			return fmt.Errorf("reads more than %d stages", jobspec.MaxPlanStages)
		case r.Table == "" && (i > 0 || IsScanStage(s)):
			return errors.New("has two inputs for its first step: its other reads must name tables")
		case DividesRecordsAmongBatches(r) && IsScanStage(s):
			return errors.New("reads fragments: each of its batches must read all outputs of other stages")
		}

		for _, from := range r.Stages {
			if from < 1 || int(from) >= n {
				return fmt.Errorf("reads stage %d: it can read only earlier stages", from)
			}
		}
	}
	return nil
}
