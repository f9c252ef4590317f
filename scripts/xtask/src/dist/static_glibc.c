// What only the static program needs (decision 54).

#include <nss.h>

// For a service in /etc/nsswitch.conf such as `myhostname` or `systemd`, a static glibc loads the host's library, which
// belongs to another glibc and can crash it. These two are built in.
__attribute__((constructor)) static void use_built_in_services(void) {
    __nss_configure_lookup("hosts", "files dns");
    __nss_configure_lookup("passwd", "files");
    __nss_configure_lookup("group", "files");
}

// In src/quiltd/src/allocator.c.
void choose_allocator_options(int argc, char **argv, char **environment);
void __real___libc_init_first(int argc, char **argv, char **environment);

// A static glibc allocates before it runs `.preinit_array`, but not before this function.
void __wrap___libc_init_first(int argc, char **argv, char **environment) {
    choose_allocator_options(argc, argv, environment);
    __real___libc_init_first(argc, argv, environment);
}
