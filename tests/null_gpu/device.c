// The CUDA runtime, the driver and cuBLAS of a GPU whose kernels do nothing.
//
// launch.py defines CAPABILITY, MEMORY_GIB and SHARED_BYTES. It also adds all functions that are
// missing here, which only report success. Unused trailing parameters are left out.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <driver_types.h>
#include <string.h>
#include <sys/mman.h>

#define TOTAL_BYTES ((size_t)MEMORY_GIB << 30)
#define CONTEXT_BYTES (600 << 20)
#define HEADER_BYTES 4096  // The page before an allocation stores its size.
#define MAX_COPY_BYTES (256 << 20)  // A copy of a large model could fill the host's memory.
#define VERSION 13000

// Memory. The pages of the device are never touched, so that they take no memory on the host.

static size_t used_bytes = CONTEXT_BYTES;

static char *reserve(size_t size) {
  int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
  return mmap(NULL, size, PROT_READ | PROT_WRITE, flags, -1, 0);
}

int cudaMalloc(char **address, size_t size) {
  if (used_bytes + size > TOTAL_BYTES) return cudaErrorMemoryAllocation;
  char *header = reserve(HEADER_BYTES + size);
  *(size_t *)header = size;
  *address = header + HEADER_BYTES;
  used_bytes += size;
  return cudaSuccess;
}

int cudaFree(char *address) {
  if (!address) return cudaSuccess;
  char *header = address - HEADER_BYTES;
  size_t size = *(size_t *)header;
  munmap(header, HEADER_BYTES + size);
  used_bytes -= size;
  return cudaSuccess;
}

int cudaHostAlloc(char **address, size_t size) {
  *address = reserve(size);
  return cudaSuccess;
}

int cudaMemGetInfo(size_t *free_bytes, size_t *total_bytes) {
  *free_bytes = TOTAL_BYTES - used_bytes;
  *total_bytes = TOTAL_BYTES;
  return cudaSuccess;
}

// The host reads every value of the device as zero, so that runs are repeatable.
int cudaMemcpy(void *target, void *source, size_t size, int kind) {
  if (kind != cudaMemcpyDeviceToHost) return cudaSuccess;
  if (size > MAX_COPY_BYTES) return cudaErrorNotSupported;
  memset(target, 0, size);
  return cudaSuccess;
}

int cudaMemcpyAsync(void *target, void *source, size_t size, int kind) {
  return cudaMemcpy(target, source, size, kind);
}

int cudaPointerGetAttributes(struct cudaPointerAttributes *attributes) {
  attributes->type = cudaMemoryTypeUnregistered;
  attributes->device = 0;
  return cudaSuccess;
}

// Properties. All fixed numbers describe an H100.

static const struct cudaDeviceProp DEVICE = {
    .name = "Null GPU",
    .major = CAPABILITY / 10,
    .minor = CAPABILITY % 10,
    .totalGlobalMem = TOTAL_BYTES,
    .warpSize = 32,
    .multiProcessorCount = 132,
    .maxThreadsPerBlock = 1024,
    .maxThreadsPerMultiProcessor = 2048,
    .maxBlocksPerMultiProcessor = 32,
    .maxThreadsDim = {1024, 1024, 64},
    .maxGridSize = {2147483647, 65535, 65535},
    .regsPerBlock = 65536,
    .regsPerMultiprocessor = 65536,
    .sharedMemPerBlock = 49152,
    .sharedMemPerBlockOptin = SHARED_BYTES,
    .sharedMemPerMultiprocessor = SHARED_BYTES,
    .l2CacheSize = 50 << 20,
    .memoryBusWidth = 5120,
};

static int device_attribute(int attribute) {
  switch (attribute) {
    case cudaDevAttrComputeCapabilityMajor: return DEVICE.major;
    case cudaDevAttrComputeCapabilityMinor: return DEVICE.minor;
    case cudaDevAttrWarpSize: return DEVICE.warpSize;
    case cudaDevAttrMultiProcessorCount: return DEVICE.multiProcessorCount;
    case cudaDevAttrMaxThreadsPerBlock: return DEVICE.maxThreadsPerBlock;
    case cudaDevAttrMaxThreadsPerMultiProcessor: return DEVICE.maxThreadsPerMultiProcessor;
    case cudaDevAttrMaxBlockDimX: return DEVICE.maxThreadsDim[0];
    case cudaDevAttrMaxBlockDimY: return DEVICE.maxThreadsDim[1];
    case cudaDevAttrMaxGridDimX: return DEVICE.maxGridSize[0];
    case cudaDevAttrMaxGridDimY: return DEVICE.maxGridSize[1];
    case cudaDevAttrMaxGridDimZ: return DEVICE.maxGridSize[2];
    case cudaDevAttrMaxRegistersPerBlock: return DEVICE.regsPerBlock;
    case cudaDevAttrMaxRegistersPerMultiprocessor: return DEVICE.regsPerMultiprocessor;
    case cudaDevAttrMaxSharedMemoryPerBlock: return DEVICE.sharedMemPerBlock;
    case cudaDevAttrMaxSharedMemoryPerBlockOptin: return SHARED_BYTES;
    case cudaDevAttrMaxSharedMemoryPerMultiprocessor: return SHARED_BYTES;
    case cudaDevAttrGlobalMemoryBusWidth: return DEVICE.memoryBusWidth;
    case cudaDevAttrClockRate:
    case cudaDevAttrMemoryClockRate: return 2000000;  // The unit is kHz.
    default: return 0;
  }
}

#define KERNEL_REGISTERS 32

// These values are from cuda.h, whose declarations would conflict with our shorter ones.
enum { CU_FUNC_ATTRIBUTE_MAX_THREADS_PER_BLOCK = 0, CU_FUNC_ATTRIBUTE_NUM_REGS = 4 };

static int kernel_attribute(int attribute) {
  switch (attribute) {
    case CU_FUNC_ATTRIBUTE_MAX_THREADS_PER_BLOCK: return DEVICE.maxThreadsPerBlock;
    case CU_FUNC_ATTRIBUTE_NUM_REGS: return KERNEL_REGISTERS;
    default: return 0;
  }
}

int cudaFuncGetAttributes(struct cudaFuncAttributes *attributes) {
  attributes->ptxVersion = CAPABILITY == 89 ? 86 : CAPABILITY;  // PyTorch has no build for 8.9.
  attributes->binaryVersion = attributes->ptxVersion;
  attributes->maxThreadsPerBlock = DEVICE.maxThreadsPerBlock;
  attributes->numRegs = KERNEL_REGISTERS;
  attributes->sharedSizeBytes = 0;
  return cudaSuccess;
}

int cuDevicePrimaryCtxGetState(int device, int *flags, int *is_active) {
  *flags = 0;
  *is_active = 1;
  return cudaSuccess;
}

int cudaDeviceGetStreamPriorityRange(int *least, int *greatest) {
  *least = 0;
  *greatest = -3;
  return cudaSuccess;
}

int cudaGetDriverEntryPointByVersion(char *name, void **function, int version, long flags,
                                     int *status) {
  *function = dlsym(RTLD_DEFAULT, name);
  if (status) *status = cudaDriverEntryPointSuccess;
  return cudaSuccess;
}

// NVRTC would otherwise call the driver's private functions.
int cuGetExportTable(void) { return cudaErrorNotSupported; }

// Graphs. One stream at a time records, and waiting for it is an error, as on a real GPU.

static void *capturing_stream;
static unsigned long long capture_id;

static int capture_status(void *stream) {
  int is_capturing = stream && stream == capturing_stream;
  return is_capturing ? cudaStreamCaptureStatusActive : cudaStreamCaptureStatusNone;
}

int cudaStreamBeginCapture(void *stream) {
  capturing_stream = stream;
  capture_id += 1;
  return cudaSuccess;
}

int cudaStreamGetCaptureInfo(void *stream, int *status, unsigned long long *id, long *graph) {
  *status = capture_status(stream);
  if (id) *id = capture_id;
  if (graph) *graph = capture_id;
  return cudaSuccess;
}

int cudaStreamEndCapture(void *stream, long *graph) {
  capturing_stream = NULL;
  *graph = capture_id;
  return cudaSuccess;
}

int cudaStreamSynchronize(void *stream) {
  return capture_status(stream) ? cudaErrorStreamCaptureUnsupported : cudaSuccess;
}

// Each of the remaining functions stores one value in its parameter `out`.

#define ANSWER(signature, value) \
  int signature {                \
    *out = value;                \
    return cudaSuccess;          \
  }

static long new_handle(void) {
  static long handle = 4096;
  handle += 64;
  return handle;
}

ANSWER(cudaGetDeviceProperties(struct cudaDeviceProp *out), DEVICE)
ANSWER(cudaDeviceGetAttribute(int *out, int attribute), device_attribute(attribute))
ANSWER(cuDeviceGetAttribute(int *out, int attribute), device_attribute(attribute))
ANSWER(cuFuncGetAttribute(int *out, int attribute), kernel_attribute(attribute))
ANSWER(cuPointerGetAttribute(long *out, int attribute, long address), address)
ANSWER(cudaGetDeviceCount(int *out), 1)
ANSWER(cudaGetDevice(int *out), 0)
ANSWER(cuDeviceGet(int *out), 0)
ANSWER(cuCtxGetDevice(int *out), 0)
ANSWER(cudaDriverGetVersion(int *out), VERSION)
ANSWER(cuDriverGetVersion(int *out), VERSION)
ANSWER(cudaRuntimeGetVersion(int *out), VERSION)
ANSWER(cudaOccupancyMaxActiveBlocksPerMultiprocessor(int *out), 2)
ANSWER(cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int *out), 2)
ANSWER(cudaStreamIsCapturing(void *stream, int *out), capture_status(stream))
ANSWER(cudaGraphGetNodes(void *graph, void *nodes, size_t *out), 1)
ANSWER(cudaGraphInstantiateWithFlags(long *out), new_handle())
ANSWER(cudaEventElapsedTime(float *out), 50)  // With many milliseconds, autotuning ends early.
ANSWER(cublasLtMatmulAlgoGetHeuristic(void *handle, void *operation, void *a, void *b, void *c,
                                      void *d, void *preference, int num_requested,
                                      void *algorithms, int *out), 1)
ANSWER(cudaStreamCreateWithPriority(long *out), new_handle())
ANSWER(cudaEventCreateWithFlags(long *out), new_handle())
ANSWER(cuCtxGetCurrent(long *out), new_handle())
ANSWER(cuModuleLoad(long *out), new_handle())
ANSWER(cuModuleLoadData(long *out), new_handle())
ANSWER(cuModuleGetFunction(long *out), new_handle())
ANSWER(cublasCreate_v2(long *out), new_handle())
ANSWER(cublasLtCreate(long *out), new_handle())
