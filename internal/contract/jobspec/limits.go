package jobspec

import (
	"cmp"
	"math"
	"sync"
	"time"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/millrace/millrace/internal/contract/resources"
)

// The limits of a job.
const (
	MaxJobNameBytes     = 200
	MaxKeyBytes         = 200
	MaxStages           = 64
	MaxPlanStages       = 999       // the stages of a plan; must stay below jobdata.DeadLetterStage
	MaxRepeatRounds     = 100_000   // the rounds of one repeat stage
	MaxFragments        = 1_000_000 // the files of a source, with folders and patterns expanded
	MaxStageNameBytes   = 63
	MaxQueryBytes       = 1 << 20
	MaxCommandBytes     = 1 << 20
	MaxFiles            = 100_000
	MaxInlineBytes      = 1 << 20
	MaxSourceLists      = 100
	MaxListCombinations = 1_000_000_000 // the combinations of values in source.lists
	MaxRecordBytes      = 1 << 30
	MaxOKExitStatuses   = 256
	MaxExitStatus       = 255
	MaxEnvVariables     = 256
	MaxEnvVariableBytes = 128 << 10 // one variable's name or value; this is Linux's limit
	MaxLabels           = 64
	MaxLabelBytes       = 63

	MaxBatches    = 10_000_000
	MaxPartitions = 1 << 16
	MaxRetries    = 100
	MinPriority   = -1000
	MaxPriority   = 1000
	MinWeight     = 0.001
	MaxWeight     = 1000
	MaxDelay      = 30 * 24 * time.Hour

	DefaultMaxWholeFileBytes = 256 << 20 // the size limit of a record in the format "files"
	DefaultMaxRecordBytes    = 16 << 20
	DefaultRetries           = 3

	MaxPathBytes        = 4096
	MaxBrokers          = 100
	MaxTopics           = 1000
	MaxOutputKeyColumns = 100
	MaxTables           = 100

	maxPartitionColumns       = 10
	maxFileNameBytes          = 255
	maxFunctionNameBytes      = 100
	maxTimeFormatBytes        = 100 // the length of a date or time format
	maxDelimiterBytes         = 16
	maxColumnNames            = 10_000
	maxCSVNullStrings         = 32
	maxCSVNullStringBytes     = 100
	maxRegexpBytes            = 500
	maxColumnDeclarationBytes = 64 << 10
	maxSkippedLines           = 10_000
)

// fieldBounds is the allowed range of a field. For a number, it limits the value. For a duration it counts nanoseconds,
// for a string bytes, and for a list or map entries.
type fieldBounds struct {
	min, max        float64
	maxElementBytes float64 // the maximum bytes of each string in a list or map; 0 means no limit
}

const noUpperBound = math.MaxInt64

// defaultBounds allows all values of a field's type, except negative numbers.
var defaultBounds = fieldBounds{0, noUpperBound, 0}

// boundsForField returns a field's limits.
func boundsForField(field protoreflect.FieldDescriptor) fieldBounds {
	return cmp.Or(boundsByFieldName()[field.FullName()], defaultBounds)
}

// elementBounds returns the limits of each string in a list or map.
func (b fieldBounds) elementBounds() fieldBounds {
	return fieldBounds{0, cmp.Or(b.maxElementBytes, noUpperBound), 0}
}

// boundsByFieldName returns the bounds of each field, as {min, max, maxElementBytes}. For example, {0, MaxFiles,
// MaxPathBytes} allows a list of up to MaxFiles strings with up to MaxPathBytes each. Bounds apply only to fields that
// are set, and a field without an entry has defaultBounds.
var boundsByFieldName = sync.OnceValue(func() map[protoreflect.FullName]fieldBounds {
	const thirtyDays = float64(MaxDelay)
	return map[protoreflect.FullName]fieldBounds{
		"millrace.v1.JobSpec.name":          {0, MaxJobNameBytes, 0},
		"millrace.v1.JobSpec.bookmark":      {0, MaxKeyBytes, 0},
		"millrace.v1.JobSpec.if_changed":    {0, 3, 0},
		"millrace.v1.JobSpec.stages":        {1, MaxStages, 0},
		"millrace.v1.JobSpec.start_after":   {0, thirtyDays, 0},
		"millrace.v1.JobSpec.retries":       {0, MaxRetries, 0},
		"millrace.v1.JobSpec.worker_labels": {0, MaxLabels, MaxLabelBytes},
		"millrace.v1.JobSpec.priority":      {MinPriority, MaxPriority, 0},
		"millrace.v1.JobSpec.weight":        {MinWeight, MaxWeight, 0},
		"millrace.v1.JobSpec.keep_warm":     {0, float64(maxKeepWarm), 0},

		"millrace.v1.Source.files":            {0, MaxFiles, MaxPathBytes},
		"millrace.v1.Source.lists":            {0, MaxSourceLists, 0},
		"millrace.v1.Source.max_record_bytes": {1, MaxRecordBytes, 0},
		"millrace.v1.IntegerRange.from":       {math.MinInt64, noUpperBound, 0},
		"millrace.v1.IntegerRange.to":         {math.MinInt64, noUpperBound, 0},
		"millrace.v1.Csv.delimiter":           {1, maxDelimiterBytes, 0},
		"millrace.v1.Csv.quote":               {0, 1, 0},
		"millrace.v1.Csv.escape":              {1, 1, 0},
		"millrace.v1.Csv.comment":             {0, 1, 0},
		"millrace.v1.Csv.skip":                {0, maxSkippedLines, 0},
		"millrace.v1.Csv.date_format":         {0, maxTimeFormatBytes, 0},
		"millrace.v1.Csv.timestamp_format":    {0, maxTimeFormatBytes, 0},
		"millrace.v1.Csv.new_line":            {0, 2, 0},
		"millrace.v1.Csv.nulls":               {0, maxCSVNullStrings, maxCSVNullStringBytes},
		"millrace.v1.Csv.names":               {0, maxColumnNames, MaxKeyBytes},
		"millrace.v1.Csv.decimal":             {1, 1, 0},
		"millrace.v1.Csv.thousands":           {0, 1, 0},
		"millrace.v1.Source.record_start":     {0, maxRegexpBytes, 0},
		"millrace.v1.Source.encoding":         {0, maxTimeFormatBytes, 0},
		"millrace.v1.Source.folder":           {0, MaxPathBytes, 0},
		"millrace.v1.JobSpec.time_zone":       {0, maxTimeFormatBytes, 0},

		"millrace.v1.Stage.name":                 {0, MaxStageNameBytes, 0},
		"millrace.v1.Stage.sql":                  {1, MaxQueryBytes, 0},
		"millrace.v1.Stage.command":              {1, MaxCommandBytes, 0},
		"millrace.v1.Stage.python":               {1, MaxPathBytes, 0},
		"millrace.v1.Stage.cpus":                 {0, resources.MaxCPUs, 0},
		"millrace.v1.Stage.memory_bytes":         {0, resources.MaxMemoryBytes, 0},
		"millrace.v1.Stage.gpus":                 {0.01, resources.MaxGPUs, 0},
		"millrace.v1.Stage.worker_labels":        {0, MaxLabels, MaxLabelBytes},
		"millrace.v1.PythonOptions.env":          {0, MaxEnvVariables, MaxEnvVariableBytes},
		"millrace.v1.PythonOptions.environment":  {0, MaxLabelBytes, 0},
		"millrace.v1.Repeat.stages":              {1, MaxStages, 0},
		"millrace.v1.Repeat.until":               {0, MaxQueryBytes, 0},
		"millrace.v1.Repeat.max_rounds":          {1, MaxRepeatRounds, 0},
		"millrace.v1.Stage.columns":              {0, maxColumnDeclarationBytes, 0},
		"millrace.v1.PythonOptions.module":       {0, MaxInlineBytes, 0},
		"millrace.v1.PythonOptions.requirements": {0, MaxInlineBytes, 0},
		"millrace.v1.PythonOptions.interpreter":  {0, MaxPathBytes, 0},
		"millrace.v1.PythonOptions.size":         {0, maxRecordsPerCall, 0},
		"millrace.v1.PythonOptions.inputs":       {0, maxPythonOptionColumns, MaxKeyBytes},
		"millrace.v1.PythonOptions.group_by":     {0, maxPythonOptionColumns, MaxKeyBytes},
		"millrace.v1.PythonOptions.state_by":     {0, maxPythonOptionColumns, MaxKeyBytes},
		"millrace.v1.PythonOptions.state_ttl":    {float64(time.Millisecond), 120 * thirtyDays, 0},
		"millrace.v1.PythonOptions.column":       {0, MaxKeyBytes, 0},
		"millrace.v1.PythonOptions.args":         {0, MaxEnvVariables, MaxEnvVariableBytes},
		"millrace.v1.Stage.function":             {1, maxFunctionNameBytes, 0},
		"millrace.v1.CommandOptions.ok_exit":     {0, MaxOKExitStatuses, 0},
		"millrace.v1.CommandOptions.env":         {0, MaxEnvVariables, MaxEnvVariableBytes},

		"millrace.v1.JobSpec.tables":        {0, MaxTables, MaxPathBytes},
		"millrace.v1.JobSpec.params":        {0, MaxEnvVariables, MaxEnvVariableBytes},
		"millrace.v1.JobSpec.table_options": {0, MaxTables, MaxPathBytes},

		"millrace.v1.Follow.latency":   {float64(time.Millisecond), float64(time.Hour), 0},
		"millrace.v1.Follow.late":      {0, thirtyDays, 0},
		"millrace.v1.Follow.idle":      {0, thirtyDays, 0},
		"millrace.v1.Kafka.brokers":    {0, MaxBrokers, MaxLabelBytes * 5},
		"millrace.v1.Kafka.topics":     {0, MaxTopics, MaxKeyBytes},
		"millrace.v1.Kafka.partitions": {0, 10_000, 0},
		"millrace.v1.Kafka.group":      {0, MaxKeyBytes, 0},
		"millrace.v1.Kafka.user":       {0, MaxKeyBytes, 0},
		"millrace.v1.Kafka.mechanism":  {0, MaxKeyBytes, 0},
		"millrace.v1.Kafka.token_url":  {0, MaxPathBytes, 0},
		"millrace.v1.Kafka.scope":      {0, MaxPathBytes, 0},
		"millrace.v1.Kafka.extensions": {0, maxSASLExtensions, MaxKeyBytes},
		"millrace.v1.Kafka.key":        {0, MaxKeyBytes, 0},
		"millrace.v1.Kafka.registry":   {0, MaxPathBytes, 0},

		"millrace.v1.PostgresSink.url":              {1, MaxPathBytes, 0},
		"millrace.v1.PostgresSink.table":            {0, MaxKeyBytes, 0},
		"millrace.v1.PostgresSink.delete":           {0, MaxKeyBytes, 0},
		"millrace.v1.PostgresSink.key":              {0, MaxOutputKeyColumns, MaxKeyBytes},
		"millrace.v1.UrlSink.url":                   {1, MaxPathBytes, 0},
		"millrace.v1.Webhook.url":                   {1, MaxPathBytes, 0},
		"millrace.v1.Webhook.key":                   {0, MaxOutputKeyColumns, MaxKeyBytes},
		"millrace.v1.Webhook.hold":                  {0, thirtyDays, 0},
		"millrace.v1.Webhook.repeat":                {0, thirtyDays, 0},
		"millrace.v1.FileSink.every":                {float64(time.Second), float64(10 * time.Minute), 0},
		"millrace.v1.FileSink.folder":               {1, MaxPathBytes, 0},
		"millrace.v1.FileSink.name":                 {0, maxFileNameBytes, 0},
		"millrace.v1.FileSink.partition_by":         {0, maxPartitionColumns, MaxKeyBytes},
		"millrace.v1.ParquetOptions.row_group_size": {0, maxRowGroupSize, 0},

		"millrace.v1.Batching.batches":     {0, MaxBatches, 0},
		"millrace.v1.Batching.delay":       {float64(time.Millisecond), float64(time.Hour), 0},
		"millrace.v1.Batching.partitions":  {0, MaxPartitions, 0},
		"millrace.v1.StepLimits.retries":   {0, MaxRetries, 0},
		"millrace.v1.StepLimits.timeout":   {1, noUpperBound, 0},
		"millrace.v1.Limits.deadline":      {1, noUpperBound, 0},
		"millrace.v1.Limits.batch_timeout": {1, noUpperBound, 0},
	}
})

// maxRowGroupSize limits the rows of a Parquet row group, which is held in memory while it is written.
const maxRowGroupSize = 64 << 20

// maxSASLExtensions bounds the SASL extensions of a login.
const maxSASLExtensions = 16

// maxKeepWarm limits how long a process outlives its job, because the process may hold secrets and run threads.
const maxKeepWarm = time.Hour
