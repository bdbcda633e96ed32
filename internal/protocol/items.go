package protocol

// The units in which a job counts its input: see Items.unit.
const (
	UnitFile   = "file"
	UnitRun    = "run"
	UnitRecord = "record"
)
