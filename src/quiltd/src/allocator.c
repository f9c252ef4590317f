// The options of jemalloc (decision 33). It reads them at the first allocation, which comes before `main`.

#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

// With `narenas`, there is an arena for each CPU also when the process may use only some of them. Otherwise jemalloc gives
// up these arenas, and says so on standard error. An arena is created when it is first used.
const char *malloc_conf = "percpu_arena:percpu,narenas:1024,thp:always";

// Whether the ids of all CPUs are below 128. The kernel refuses a mask that is too small for them.
static int has_few_cpus(void) {
    unsigned long mask[128 / (8 * sizeof(unsigned long))];
    return syscall(SYS_sched_getaffinity, 0, sizeof mask, mask) > 0;
}

// Each container has a keeper, which needs a few kilobytes. A huge page has two megabytes.
void choose_allocator_options(int argc, char **argv, char **environment) {
    (void)environment;
    if (argc > 1 && strcmp(argv[1], "container-keeper") == 0) {
        malloc_conf = "narenas:1,thp:never";
    } else if (getpagesize() > 4096) {
        // On such an arm64 kernel, a huge page has 32 or 512 megabytes.
        malloc_conf = "percpu_arena:percpu,narenas:1024,thp:never";
    } else if (has_few_cpus()) {
        // The statistics take a page for each arena, even for one that is never used.
        malloc_conf = "percpu_arena:percpu,narenas:128,thp:always";
    }
}

// This runs before the constructors of libraries, which allocate.
__attribute__((section(".preinit_array"), used)) static void (*const before_libraries)(int, char **, char **) =
    choose_allocator_options;

// An arena maps its memory in regions that grow, and those below this size have 2, 2.5, 3 and 3.5 MiB.
#define HUGE_REGION_BYTES_MIN (4 << 20)

// The linker puts this in the place of `madvise`. It asks for no huge pages in small regions, where most of such a page
// would stay unused in the arena of each CPU. jemalloc has no option for that.
int __wrap_madvise(void *address, size_t bytes, int advice) {
    if (advice == MADV_HUGEPAGE && bytes < HUGE_REGION_BYTES_MIN) {
        return 0;
    }
    return syscall(SYS_madvise, address, bytes, advice);
}
