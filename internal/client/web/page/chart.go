package page

import (
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/view"
)

// The size of a chart in SVG units. It must match the chart's template.
const chartWidth, chartHeight = 600, 100

// lineChart plots a value over time, optionally with a second line for its limit.
type lineChart struct {
	Label, Value, Note string
	Line, Limit        string // the points of SVG paths
	LimitName          string
	Top                string // the value at the upper edge
	From, To           string // the ends of the time axis
}

// withLines adds the lines to a chart. NaN stands for a missing value.
func (c lineChart) withLines(values, limits []float64, format func(float64) string) lineChart {
	top := 0.0
	for _, v := range slices.Concat(values, limits) {
		if v > top {
			top = v
		}
	}
	c.Line = svgLinePoints(values, top)
	c.Limit = svgLinePoints(limits, top)
	c.Top = format(top)
	return c
}

// LineStartX returns the X coordinate at which the line begins.
func (c lineChart) LineStartX() string {
	x, _, _ := strings.Cut(c.Line, ",")
	return x
}

// extendLineToStart continues the line horizontally to the left edge.
func (c *lineChart) extendLineToStart() {
	if c.Line != "" {
		c.Line = "0" + strings.TrimPrefix(c.Line, c.LineStartX())
	}
}

// svgLinePoints returns the SVG points of a line, or "" if all values are missing. Each value is plotted in the middle
// of its interval. The line is extended horizontally to the start of the first value's interval, and to the right edge
// of the chart.
func svgLinePoints(values []float64, top float64) string {
	var b strings.Builder
	y := 0
	for i, v := range values {
		if math.IsNaN(v) {
			continue
		}
		y = chartHeight - scaleToLength(v, top, chartHeight)
		if b.Len() == 0 {
			fmt.Fprintf(&b, "%d,%d", scaleToLength(float64(i), float64(len(values)), chartWidth), y)
		}
		fmt.Fprintf(&b, " %d,%d", scaleToLength(float64(i)+0.5, float64(len(values)), chartWidth), y)
	}
	if b.Len() > 0 {
		fmt.Fprintf(&b, " %d,%d", chartWidth, y)
	}
	return b.String()
}

// sampleValueFunc returns one of the values in a sample.
type sampleValueFunc func(*pb.JobSample) float32

func weightEqually(*pb.JobSample) float32     { return 1 }
func weightByBatches(s *pb.JobSample) float32 { return float32(s.GetBatches()) }
func weightByDelays(s *pb.JobSample) float32  { return float32(s.GetDelayCount()) }

func weightIfDelayKnown(s *pb.JobSample) float32 {
	if s.GetDelaySeconds() == 0 {
		return 0
	}
	return 1
}

// weightedMeans divides the samples into at most n groups, and returns the weighted mean of each. The mean of a group
// without any weight is NaN.
func weightedMeans(samples []*pb.JobSample, n int, value, weight sampleValueFunc) []float64 {
	all := make([]float64, min(n, len(samples)))
	for i := range all {
		var sum, weights float64
		for _, s := range samples[i*len(samples)/len(all) : (i+1)*len(samples)/len(all)] {
			sum += float64(value(s) * weight(s))
			weights += float64(weight(s))
		}
		all[i] = sum / weights
	}
	return all
}

// jobCharts returns a job's charts of batch size, speed and delay. It adds a chart of the job's slots or, for a
// stream, a chart of its latency.
func jobCharts(d *pb.JobDetail) []lineChart {
	const maxPoints, batchesPerPoint = 60, 4
	const minSpeedPoints = 12 // enough to show that a job has stalled
	job := d.GetJob()
	samples := d.GetTimeline().GetSamples()
	if len(samples) == 0 {
		return nil
	}

	from := "start"
	to := "now"
	if api.Ended(job.GetState()) {
		if !job.GetFollows() && job.GetStats().GetBatchesDone() == 0 {
			return nil // the charts would be empty
		}
		to = "end"
	}

	// Average over enough batches for each point. A batch is counted at the time when it ends, so a point that
	// covers few batches would show only noise.
	smoothPoints := int(min(job.GetStats().GetBatchesDone()/batchesPerPoint+1, maxPoints))
	weight := sampleValueFunc(weightByBatches)
	delayWeight := sampleValueFunc(weightByDelays)
	if job.GetFollows() {
		smoothPoints = maxPoints
		weight = func(s *pb.JobSample) float32 { return min(s.GetBatchRecords(), 1) } // ignore samples without records
		delayWeight = weightIfDelayKnown
	}

	// draw plots n points, and shows the overall mean as the chart's value.
	draw := func(label, note string, n int, value, weight sampleValueFunc, limits []float64, format func(float64) string) lineChart {
		c := lineChart{Label: label, Value: missingValueText, From: from, To: to}
		if mean := weightedMeans(samples, 1, value, weight)[0]; !math.IsNaN(mean) {
			c.Value = format(mean)
			c.Note = note
		}
		return c.withLines(weightedMeans(samples, n, value, weight), limits, format)
	}

	speedUnit := "records/s"
	// Say that the chart covers all stages, because the speed shown elsewhere counts only the job's input.
	if d.GetStageCount() > 1 {
		speedUnit += ", all stages"
	}
	wantedSize := targetLine(float64(job.GetStats().GetStream().GetWantedRecords()))
	wantedDelay := targetLine(job.GetStats().GetStream().GetWantedDelay().AsDuration().Seconds())
	charts := []lineChart{
		draw("Batch size", "records", maxPoints, (*pb.JobSample).GetBatchRecords, weight, wantedSize, formatCompact),
		draw("Processing speed", speedUnit, max(smoothPoints, minSpeedPoints), (*pb.JobSample).GetRecordsPerSecond,
			weightEqually, nil, formatCompact),
		draw("Delay", "between batches", smoothPoints, (*pb.JobSample).GetDelaySeconds, delayWeight, wantedDelay, formatSeconds),
	}
	// Show the same numbers as `millrace get`. If JobStats has none, as for an ended stream, keep the means of the samples.
	if stats := job.GetStats(); stats.GetBatchRecords() > 0 {
		charts[0].Value = formatInt(int64(math.Round(stats.GetBatchRecords())))
		charts[0].Note = "records"
	}
	if rate, unit, ok := strings.Cut(view.FormatSpeed(job.GetStats()), " "); ok {
		charts[1].Value = rate
		charts[1].Note = unit
		if unit != speedUnit {
			charts[1].Note += "; the line shows " + speedUnit
		}
	}
	if delay := job.GetStats().GetDelayTime(); delay != nil {
		charts[2].Value = formatDuration(delay)
		charts[2].Note = "between batches"
	}
	if size := &charts[0]; size.Value == "1" {
		size.Note = "record"
	}
	charts[0].labelTargetLine(wantedSize, func(n float64) string { return formatInt(int64(n)) })
	charts[2].labelTargetLine(wantedDelay, formatSeconds)

	if job.GetFollows() {
		target := job.GetStats().GetStream().GetTarget().AsDuration().Seconds()
		c := draw("Latency", "", len(samples), (*pb.JobSample).GetLagSeconds, weightEqually, []float64{target}, formatSeconds)
		c.LimitName = "target"
		if isStreamRunning(job) {
			c.Value = formatStreamLag(job.GetStats().GetStream())
		}
		return slices.Insert(charts, 0, c)
	}

	// A job's batch is counted when it ends, but the first one has been running since the start.
	charts[0].extendLineToStart()

	wanted := weightedMeans(samples, maxPoints, (*pb.JobSample).GetWantedSlots, weightEqually)
	note := "busy"
	limitName := "wanted"
	maxBusy := slices.Max(weightedMeans(samples, maxPoints, (*pb.JobSample).GetBusySlots, weightEqually))
	if maxWanted := slices.Max(wanted); maxWanted > 3*maxBusy {
		// Omit the line of wanted slots. It is so high that the line of busy slots would look flat.
		note = "busy, up to " + formatCompact(maxWanted) + " wanted"
		limitName = ""
		wanted = nil
	}
	c := draw("Slots", note, maxPoints, (*pb.JobSample).GetBusySlots, weightEqually, wanted, formatCompact)
	c.LimitName = limitName
	return append(charts, c)
}

// targetLine returns the line for the batch size or delay that a stream specifies, or nil for 0.
func targetLine(value float64) []float64 {
	if value == 0 {
		return nil
	}
	return []float64{value}
}

// labelTargetLine puts the value of a line from targetLine beside the chart's measured value.
func (c *lineChart) labelTargetLine(line []float64, format func(float64) string) {
	if line != nil {
		c.Note = strings.TrimPrefix(c.Note+", "+format(line[0])+" wanted", ", ")
		c.LimitName = "wanted"
	}
}

func slotChart(o *pb.Overview) lineChart {
	c := lineChart{Label: "Busy slots", Value: formatInt(o.GetBusySlots()), Note: "of " + formatInt(o.GetSlots()), LimitName: "all slots"}
	return c.withClusterHistory(o, func(s *pb.ClusterSample) (float64, uint32) { return float64(s.GetBusySlots()), s.GetSlots() })
}

func workerChart(o *pb.Overview) lineChart {
	c := lineChart{
		Label: "Workers", Value: formatInt(o.GetWorkers()), Note: "attached, " + formatInt(o.GetWantedWorkers()) + " wanted", LimitName: "wanted",
	}
	return c.withClusterHistory(o, func(s *pb.ClusterSample) (float64, uint32) { return float64(s.GetWorkers()), s.GetWantedWorkers() })
}

// withClusterHistory plots a cluster's past samples, and adds the cluster's present state as the last point.
func (c lineChart) withClusterHistory(o *pb.Overview, read func(*pb.ClusterSample) (value float64, limit uint32)) lineChart {
	samples := append(slices.Clip(o.GetHistory()), &pb.ClusterSample{
		Time:          o.GetNow(),
		Slots:         o.GetSlots(),
		BusySlots:     float32(o.GetBusySlots()),
		Workers:       o.GetWorkers(),
		WantedWorkers: o.GetWantedWorkers(),
	})
	var values, limits []float64
	for _, s := range samples {
		value, limit := read(s)
		values = append(values, value)
		limits = append(limits, float64(limit))
	}

	c.From = formatRoundedSeconds(o.GetNow().GetSeconds()-samples[0].GetTime().GetSeconds()) + " ago"
	c.To = "now"
	return c.withLines(values, limits, formatCompact)
}
